// Keeps flags in one piece. Browsers break a line after any hyphen, and CSS has no property to prevent only that.
// The text itself does not change, so copying and searching still work.

const FLAG = /((?<![\w-])--?[a-zA-Z][\w-]*)/;

// The highlighter takes parts of flags for commands of the shell, such as `enable` in `--enable-auth`.
for (const word of document.querySelectorAll('main .hljs-built_in, main .hljs-keyword')) {
  if (word.previousSibling?.textContent?.endsWith('-')) {
    word.replaceWith(word.textContent ?? '');
  }
}

for (const main of document.querySelectorAll('main')) {
  main.normalize();
  const walker = document.createTreeWalker(main, NodeFilter.SHOW_TEXT);
  const texts = [];
  while (walker.nextNode()) {
    texts.push(/** @type {Text} */ (walker.currentNode));
  }
  const mark = /** @param {string} flag */ (flag) =>
    Object.assign(document.createElement('span'), { className: 'flag', textContent: flag });
  for (const text of texts.filter(({ data }) => FLAG.test(data))) {
    text.replaceWith(...text.data.split(FLAG).map((part, at) => (at % 2 ? mark(part) : part)));
  }
}
