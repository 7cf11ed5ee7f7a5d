// Makes elements. All text, also that of keys and values, enters the page here as text nodes: nothing is read as markup.

/** @typedef {Node | string | number | null | undefined | false} Child */
/** @typedef {Record<string, string | number | boolean | null | undefined | ((event: any) => void)>} Attributes */

/**
 * An element. Attributes that are functions listen to events, `{ onclick: f }`.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag
 * @param {Attributes} [attributes]
 * @param {...Child} children
 * @returns {HTMLElementTagNameMap[T]}
 */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  fill(element, attributes, children);
  return element;
}

/**
 * The same for a part of a drawing.
 * @template {keyof SVGElementTagNameMap} T
 * @param {T} tag
 * @param {Attributes} [attributes]
 * @param {...Child} children
 * @returns {SVGElementTagNameMap[T]}
 */
export function svg(tag, attributes = {}, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  fill(element, attributes, children);
  return element;
}

/**
 * @param {Element} element
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === 'function') {
      element.addEventListener(name.slice(2), value);
    } else if (value !== false && value !== null && value !== undefined) {
      element.setAttribute(name, value === true ? '' : String(value));
    }
  }
  element.append(...shown(children));
}

/**
 * @param {Child[]} children
 * @returns {(Node | string)[]}
 */
function shown(children) {
  const isShown = /** @param {Child} child */ (child) => child !== false && child !== null && child !== undefined;
  return children.filter(isShown).map((child) => (child instanceof Node ? child : String(child)));
}

/**
 * Puts these children in the place of those that are there. The focus, the selected text and the scrolling stay.
 * @param {Element} parent
 * @param {...Child} children
 */
export function replace(parent, ...children) {
  const restorers = [keepFocus(parent), keepSelection(parent), keepScrolling(parent)];
  parent.replaceChildren(...shown(children));
  for (const restore of restorers) {
    restore();
  }
}

/**
 * What identifies a link or a button in the next drawing of the same content.
 * @param {Element} element
 */
export const focusName = (element) => element.getAttribute('data-focus') ?? element.getAttribute('href');

/**
 * The elements that have a `focusName`.
 * @param {Element} parent
 */
export const focusable = (parent) =>
  /** @type {HTMLElement[]} */ ([...parent.querySelectorAll('[data-focus], [href]')]);

/**
 * Returns a function to call after the content of `parent` has been replaced. If the focus was lost, that function
 * gives it to the element with the same `focusName`, or else to the surrounding part of the page.
 * @param {Element} parent
 */
export function keepFocus(parent) {
  const active = document.activeElement;
  if (!active || !parent.contains(active)) {
    return () => {};
  }
  return () => {
    if (document.activeElement === document.body) {
      const same = focusable(parent).find((element) => focusName(element) === focusName(active));
      /** @type {HTMLElement | null} */ (same ?? parent.closest('[tabindex]'))?.focus({ preventScroll: true });
    }
  };
}

/**
 * The same for the selected text. The selection ends if its text is gone.
 * @param {Element} parent
 */
function keepSelection(parent) {
  const selection = getSelection();
  const { anchorNode, anchorOffset = 0, focusNode, focusOffset = 0 } = selection ?? {};
  const isInside = [anchorNode, focusNode].some((node) => node && parent.contains(node));
  if (!selection || !anchorNode || !focusNode || !isInside || selection.isCollapsed) {
    return () => {};
  }
  const finders = [successor(parent, anchorNode, anchorOffset), successor(parent, focusNode, focusOffset)];
  return () => {
    const [anchor, focus] = finders.map((find) => find());
    anchor && focus && selection.setBaseAndExtent(anchor, anchorOffset, focus, focusOffset);
  };
}

/**
 * Returns a function that finds the node with the same text as `node` after the content of `parent` has been replaced.
 * @param {Element} parent
 * @param {Node} node an end of the selection
 * @param {number} offset
 * @returns {() => Node | undefined}
 */
function successor(parent, node, offset) {
  const alike = () => {
    const nodes = [];
    for (const walk = document.createNodeIterator(parent); walk.nextNode();) {
      walk.referenceNode.nodeName === node.nodeName && nodes.push(walk.referenceNode);
    }
    return nodes;
  };
  const [place, text] = [alike().indexOf(node), node.textContent];
  const isSame = /** @param {Node | undefined} other */ (other) =>
    other?.textContent === text && (other instanceof Text || other.childNodes.length >= offset);
  return () => {
    if (place < 0) {
      return node;
    }
    const nodes = alike();
    // After a triple click, the selection ends before the next cell, whose text does not matter.
    const isBefore = offset === 0 && node instanceof Element;
    return isBefore || isSame(nodes[place]) ? nodes[place] : nodes.find(isSame);
  };
}

/**
 * The same for the tables that scroll.
 * @param {Element} parent
 */
function keepScrolling(parent) {
  const all = () => [...parent.querySelectorAll('.loads, .changes')];
  const positions = all().map(({ scrollLeft, scrollTop }) => ({ left: scrollLeft, top: scrollTop }));
  return () => {
    for (const [at, element] of all().slice(0, positions.length).entries()) {
      element.scrollTo(positions[at]);
    }
  };
}

/**
 * A button that makes a list longer, and then moves the focus to the first new link or button.
 * @param {string} text
 * @param {Element} list
 * @param {() => Promise<void>} extend
 */
export function moreButton(text, list, extend) {
  const onclick = async () => {
    const known = new Set(focusable(list).map(focusName));
    await extend();
    const isWaiting = list.contains(document.activeElement) || document.activeElement?.contains(list);
    const firstNew = focusable(list).find((element) => !known.has(focusName(element)));
    isWaiting && firstNew?.focus();
  };
  return h('button', { type: 'button', onclick, 'data-focus': 'more' }, text);
}

/** @typedef {{ title: string, kind?: 'number' | 'action', sort?: () => void, isSorted?: boolean }} Column */

/**
 * A table. On narrow screens each row is a block whose cells have their columns' titles.
 * @param {string} label what the table shows, for screen readers
 * @param {Column[]} columns the title of a column with `sort` is a button
 * @param {Child[][]} rows
 */
export function table(label, columns, rows) {
  const head = columns.map(({ title, kind, sort, isSorted }) =>
    h(
      'th',
      { scope: 'col', class: kind, 'aria-sort': isSorted && 'descending' },
      sort
        ? h('button', { type: 'button', class: 'link', onclick: sort, 'data-focus': `${label} ${title}` }, title)
        : title,
    ),
  );
  const body = rows.map((cells) =>
    h('tr', {}, ...columns.map(({ title, kind }, at) => h('td', { class: kind, 'data-title': title }, cells[at]))),
  );
  return h('table', { 'aria-label': label }, h('thead', {}, h('tr', {}, ...head)), h('tbody', {}, ...body));
}

/**
 * A card with a title, and with the age of its content.
 * @param {string} title
 * @param {Child[]} age
 * @param {...Child} content
 */
export const card = (title, age, ...content) =>
  h('section', { class: 'card' }, h('div', { class: 'age' }, h('h2', {}, title), ...age), ...content);

/**
 * A message of the server, with the commands between its backticks as code.
 * @param {string} text
 */
export const withCode = (text) => text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? h('code', {}, part) : part));

/**
 * Something that went wrong, as screen readers tell at once.
 * @param {unknown} error an error, or a text
 */
export function problem(error) {
  return h('p', { class: 'warning', role: 'alert' }, error instanceof Error ? error.message : String(error));
}

/**
 * Shows a dialog until it is closed, or its view ends.
 * @param {HTMLDialogElement} dialog
 * @param {AbortSignal} signal
 * @returns {Promise<string>} the value that the dialog was closed with
 */
export async function modal(dialog, signal) {
  if (signal.aborted) {
    return '';
  }
  const restoreFocus = keepFocus(document.body);
  const close = () => dialog.close('');
  signal.addEventListener('abort', close);
  document.body.append(dialog);
  dialog.showModal();
  await new Promise((resolve) => dialog.addEventListener('close', resolve));
  signal.removeEventListener('abort', close);
  dialog.remove();
  restoreFocus();
  return signal.aborted ? '' : dialog.returnValue;
}

/**
 * Shows something above the page until it is closed.
 * @param {string} title
 * @param {Child} content
 * @param {AbortSignal} signal
 */
export function popUp(title, content, signal) {
  const close = h('button', { type: 'button', onclick: () => dialog.close() }, 'Close');
  const dialog = h(
    'dialog',
    { class: 'wide', 'aria-label': title },
    h('h2', { class: 'key' }, title),
    content,
    h('div', { class: 'actions' }, close),
  );
  modal(dialog, signal);
}

/**
 * Asks a question. The answer is no if the view ends first.
 * @param {string} question
 * @param {Child} detail
 * @param {string} action the button's text
 * @param {AbortSignal} signal
 */
export async function confirm(question, detail, action, signal) {
  const close = /** @param {string} value */ (value) => () => dialog.close(value);
  const dialog = h(
    'dialog',
    { 'aria-labelledby': 'question' },
    h('h2', { id: 'question' }, question),
    h('p', { class: 'key' }, detail),
    h(
      'div',
      { class: 'actions' },
      h('button', { type: 'button', onclick: close('') }, 'Cancel'),
      h('button', { type: 'button', class: 'danger', onclick: close('yes') }, action),
    ),
  );
  return (await modal(dialog, signal)) === 'yes';
}
