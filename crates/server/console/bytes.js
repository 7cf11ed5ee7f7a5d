// Keys and values are bytes: their forms as text, and ranges of them. Not here: the page's elements.

const encoder = new TextEncoder();
const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** Characters that cannot be seen, or that change how others are seen: controls, formats, unusual blanks. */
const HIDDEN = /[\p{C}\p{Zl}\p{Zp}]|(?! )\p{Zs}/u;
/** A backslash that `parse` would take for the start of an escape. */
const AMBIGUOUS = /\\(?=x[0-9a-fA-F]{2})/;
const ESCAPED = new RegExp(`${HIDDEN.source}|${AMBIGUOUS.source}`, 'gu');

/**
 * @param {string | undefined} text nothing stands for no bytes
 * @returns {Uint8Array}
 */
export function fromBase64(text) {
  return Uint8Array.from(atob(text ?? ''), (letter) => letter.charCodeAt(0));
}

/** @param {Uint8Array} bytes */
export function toBase64(bytes) {
  const parts = [];
  for (let at = 0; at < bytes.length; at += 0x8000) {
    parts.push(String.fromCharCode(...bytes.subarray(at, at + 0x8000)));
  }
  return btoa(parts.join(''));
}

/**
 * The text that these bytes are, if they are text.
 * @param {Uint8Array} bytes
 * @returns {string | null}
 */
export function asText(bytes) {
  try {
    return decoder.decode(bytes);
  } catch {
    return null;
  }
}

/** @param {Uint8Array} bytes */
const escaped = (bytes) => [...bytes].map((byte) => `\\x${byte.toString(16).padStart(2, '0')}`).join('');

/**
 * A text with escapes for its hidden characters. Every name that a client has chosen is shown through this.
 * @param {string} text
 */
export const visible = (text) => text.replace(ESCAPED, (letter) => escaped(encoder.encode(letter)));

/**
 * Any bytes on one line: text as it is, everything else as `\x1f`. `parse` reads it back.
 * @param {Uint8Array} bytes
 * @returns {string}
 */
export function show(bytes) {
  const text = asText(bytes);
  if (text !== null) {
    return visible(text);
  }
  let [out, start] = ['', 0];
  for (let at = 0; at < bytes.length;) {
    const length = [4, 3, 2, 1].find((n) => at + n <= bytes.length && isLetter(bytes.subarray(at, at + n)));
    if (!length) {
      out += visible(decoder.decode(bytes.subarray(start, at))) + escaped(bytes.subarray(at, at + 1));
      start = at + 1;
    }
    at += length ?? 1;
  }
  return out + visible(decoder.decode(bytes.subarray(start)));
}

/** Characters of a name in a table at the most, and how many are of its end, where names that begin alike differ. */
const LONGEST = 100;
const END = 30;

/**
 * A name that fits a table: a long one without its middle.
 * @param {string} text
 */
export function short(text) {
  const letters = [...text];
  const isLong = letters.length > LONGEST;
  return isLong ? [...letters.slice(0, LONGEST - END - 1), '…', ...letters.slice(-END)].join('') : text;
}

/** @param {Uint8Array} bytes */
function isLetter(bytes) {
  const length = bytes[0] < 0x80 ? 1 : bytes[0] < 0xe0 ? 2 : bytes[0] < 0xf0 ? 3 : 4;
  return length === bytes.length && asText(bytes) !== null;
}

/**
 * The bytes that `show` has shown so, or that were typed in this form. The only escape is `\x` with two hexadecimal
 * digits, so that a name such as `C:\new` means what it says.
 * @param {string} text
 * @returns {Uint8Array}
 */
export function parse(text) {
  /** @type {number[]} */
  const out = [];
  for (const [part, byte] of text.matchAll(/\\x([0-9a-fA-F]{2})|[^\\]+|\\/g)) {
    if (byte !== undefined) {
      out.push(Number.parseInt(byte, 16));
    } else {
      for (const one of encoder.encode(part)) {
        out.push(one);
      }
    }
  }
  return Uint8Array.from(out);
}

/** Control characters other than tab and LF, and the two characters that reverse the order of the text after them. */
const CONTROL = /(?![\t\n])[\p{Cc}\u202d\u202e]/u;

/** @typedef {{ text: string, usesCrlf: boolean }} Editable text whose lines end with LF, and how they end when stored */

/**
 * The text for a text field, which knows only LF as a line end. `fromEditable` restores exactly the same bytes.
 * @param {Uint8Array} bytes
 * @returns {Editable | null} nothing for invalid UTF-8, control characters, or a mix of LF and CRLF
 */
export function asEditable(bytes) {
  const stored = asText(bytes);
  if (stored === null) {
    return null;
  }
  const usesCrlf = stored.includes('\r\n') && !/(?<!\r)\n/.test(stored);
  const text = usesCrlf ? stored.replaceAll('\r\n', '\n') : stored;
  return CONTROL.test(text) ? null : { text, usesCrlf };
}

/** @param {Editable} editable */
export const fromEditable = ({ text, usesCrlf }) => encoder.encode(usesCrlf ? text.replaceAll('\n', '\r\n') : text);

/**
 * Lines of sixteen bytes: where they are, the bytes, and what of them is ASCII.
 * @param {Uint8Array} bytes
 */
export function hexDump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const line = [...bytes.subarray(at, at + 16)];
    const hex = line.map((byte) => byte.toString(16).padStart(2, '0')).join(' ');
    const ascii = line.map((byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : '.')).join('');
    lines.push(`${at.toString(16).padStart(8, '0')}  ${hex.padEnd(47)}  ${ascii}`);
  }
  return lines.join('\n');
}

/**
 * Bytes written in hexadecimal digits, blanks between them or not.
 * @param {string} text
 * @returns {Uint8Array | null} nothing if the text is something else
 */
export function parseHex(text) {
  const digits = text.replace(/\s/g, '');
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) {
    return null;
  }
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => Number.parseInt(pair, 16));
}

/** @param {Uint8Array} bytes */
export const toHex = (bytes) => [...bytes].map((byte) => byte.toString(16).padStart(2, '0')).join(' ');

/** The end of a range without one. */
export const NO_END = Uint8Array.of(0);

/**
 * The end of the range of all keys that begin like this.
 * @param {Uint8Array} prefix
 * @returns {Uint8Array}
 */
export function endOf(prefix) {
  let length = prefix.length;
  while (length > 0 && prefix[length - 1] === 0xff) {
    length--;
  }
  if (length === 0) {
    return NO_END;
  }
  const end = prefix.slice(0, length);
  end[length - 1]++;
  return end;
}

/**
 * @param {Uint8Array} a
 * @param {Uint8Array} b
 */
export function equal(a, b) {
  return a.length === b.length && a.every((byte, at) => byte === b[at]);
}

/**
 * @param {Uint8Array} bytes
 * @param {Uint8Array} prefix
 */
export function startsWith(bytes, prefix) {
  return bytes.length >= prefix.length && equal(bytes.subarray(0, prefix.length), prefix);
}

/** The deepest JSON that is indented: each level adds to all lines within it. */
const JSON_DEPTH = 32;

/**
 * An object or array with one entry on each line; `null` for any other text. Only white space changes: numbers, escapes
 * and repeated names stay as they are written.
 * @param {string} text
 */
export function indentJson(text) {
  try {
    if (!/^\s*[{[]/.test(text) || !JSON.parse(text)) {
      return null;
    }
  } catch {
    return null;
  }
  let [depth, deepest] = [0, 0];
  const line = /** @param {number} step */ (step) => {
    depth += step;
    deepest = Math.max(deepest, depth);
    return `\n${'  '.repeat(Math.min(depth, JSON_DEPTH))}`;
  };
  const indented = text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token[0] === '"') {
      return token;
    }
    if (token === '{' || token === '[' || token === ',') {
      return token + line(token === ',' ? 0 : 1);
    }
    return token === '}' || token === ']' ? line(-1) + token : token === ':' ? ': ' : token.replace(/\s/g, '');
  });
  return deepest > JSON_DEPTH ? null : indented;
}
