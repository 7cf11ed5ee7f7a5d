// The addresses of views, and what makes a folder. Addresses are behind `#`, so that the names of keys are in no server's log.

import { parse, show } from './bytes.js';

/** @param {string} text */
const encode = (text) => encodeURIComponent(text).replaceAll('%2F', '/');

/** @param {Uint8Array} prefix */
export const folderLink = (prefix) => `#/keys/${encode(show(prefix))}`;

/** @param {Uint8Array} key */
export const keyLink = (key) => `#/key/${encode(show(key))}`;

/** @param {Uint8Array} prefix what the new key's name begins with */
export const newKeyLink = (prefix) => `#/new/${encode(show(prefix))}`;

/** @param {string} id */
export const leaseLink = (id) => `#/leases/${id}`;

/**
 * The view's name, and the bytes behind it.
 * @param {string} hash
 */
export function readLink(hash) {
  const [, view, rest] = hash.match(/^#\/([a-z]*)\/?(.*)$/s) ?? [];
  let text = rest ?? '';
  try {
    text = decodeURIComponent(text);
  } catch {
    // Typed by hand: as it is.
  }
  return { view: view ?? '', argument: parse(text), text };
}

/** The characters that can end the name of a folder. */
export const SEPARATORS = ['/', ':', '.', '-', '_', '|'];

/** The byte that does. The browser remembers it. */
export const separator = () => (localStorage.getItem('separator') ?? '/').charCodeAt(0);

/** @param {string} character */
export const setSeparator = (character) => localStorage.setItem('separator', character);
