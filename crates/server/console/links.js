// The addresses of views, and what makes a folder. Addresses are behind `#`, so that the names of keys are in no server's log.

import { parse, show } from './bytes.js';

/** @param {string} text */
const encode = (text) => encodeURIComponent(text).replaceAll('%2F', '/');

/**
 * The address of a view of keys. It holds the separator, so that another browser shows the same folders.
 * @param {string} view
 * @param {Uint8Array} name
 */
const linkTo = (view, name) => withOptions(`#/${view}/${encode(show(name))}`, separatorOption(separatorText()));

/** @param {Uint8Array} prefix */
export const folderLink = (prefix) => linkTo('keys', prefix);

export const allKeysLink = () => folderLink(new Uint8Array());

/** @param {Uint8Array} key */
export const keyLink = (key) => linkTo('key', key);

/** @param {Uint8Array} prefix what the new key's name begins with */
export const newKeyLink = (prefix) => linkTo('new', prefix);

/** @param {string} id */
export const leaseLink = (id) => `#/leases/${id}`;

/** @typedef {Record<string, string | number | boolean>} Options an option that is empty, 0 or false is left out */

/**
 * Adds options to an address, or changes them. They hold the state of a view, such as a search or an opened version.
 * @param {string} link
 * @param {Options} changes
 */
export function withOptions(link, changes) {
  const { options } = readLink(link);
  for (const [name, value] of Object.entries(changes)) {
    value ? options.set(name, String(value)) : options.delete(name);
  }
  return link.split('?')[0] + (options.size > 0 ? `?${options}` : '');
}

/**
 * Records options in the address of the open view, without a new entry in the browser's history.
 * @param {Options} changes
 */
export const remember = (changes) =>
  history.replaceState(history.state, '', withOptions(location.hash || '#/', changes));

/**
 * How many pages of a list are shown. *Show more* adds a page.
 * @param {URLSearchParams} options
 */
export const pagesOf = (options) => Math.max(Number.parseInt(options.get('pages') ?? '', 10) || 1, 1);

/**
 * The view's name, the bytes behind it, and the options.
 * @param {string} hash
 */
export function readLink(hash) {
  const [, view, rest, query] = hash.match(/^#\/([a-z]*)\/?([^?]*)(.*)$/s) ?? [];
  let text = rest ?? '';
  try {
    text = decodeURIComponent(text);
  } catch {
    // Typed by hand: as it is.
  }
  return { view: view ?? '', argument: parse(text), text, options: new URLSearchParams(query) };
}

/** The characters that can end the name of a folder. */
export const SEPARATORS = ['/', ':', '.', '-', '_', '|'];

/** The separator of the address in a view of keys. Other views link to keys with the separator that was chosen last. */
function separatorText() {
  const { view, options } = readLink(location.hash);
  const chosen = ['keys', 'key', 'new'].includes(view) ? options.get('separator') : localStorage.getItem('separator');
  return SEPARATORS.find((one) => one === chosen) ?? '/';
}

/** @param {string} character */
const separatorOption = (character) => ({ separator: character !== '/' && character });

/** The byte that ends the name of a folder. */
export const separator = () => separatorText().charCodeAt(0);

/**
 * The folder that a key or a prefix is in.
 * @param {Uint8Array} name
 */
export const folderOf = (name) => name.slice(0, name.lastIndexOf(separator()) + 1);

/** @param {string} character */
export function setSeparator(character) {
  localStorage.setItem('separator', character);
  remember(separatorOption(character));
  window.dispatchEvent(new Event('separator'));
}
