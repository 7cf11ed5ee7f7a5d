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
 * Puts these children in the place of those that are there. A link or button that has the focus keeps it.
 * @param {Element} parent
 * @param {...Child} children
 */
export function replace(parent, ...children) {
  const restoreFocus = keepFocus(parent);
  parent.replaceChildren(...shown(children));
  restoreFocus();
}

/**
 * Returns a function to call after the content of `parent` has been replaced. If the focus was lost, that function
 * gives it to the element with the same `data-focus` or `href`, or else to the surrounding part of the page.
 * @param {Element} parent
 */
export function keepFocus(parent) {
  const nameOf = /** @param {Element} element */ (element) =>
    element.getAttribute('data-focus') ?? element.getAttribute('href');
  const active = document.activeElement;
  if (!active || !parent.contains(active)) {
    return () => {};
  }
  return () => {
    if (document.activeElement === document.body) {
      const named = [...parent.querySelectorAll('[data-focus], [href]')];
      const next = named.find((element) => nameOf(element) === nameOf(active)) ?? parent.closest('[tabindex]');
      /** @type {HTMLElement | null} */ (next)?.focus({ preventScroll: true });
    }
  };
}

/**
 * A table. On narrow screens each row is a block whose cells have their columns' titles.
 * @param {string} label what the table shows, for screen readers
 * @param {{ title: string, kind?: 'number' | 'action' }[]} columns
 * @param {Child[][]} rows
 */
export function table(label, columns, rows) {
  const head = columns.map(({ title, kind }) => h('th', { scope: 'col', class: kind }, title));
  const body = rows.map((cells) =>
    h('tr', {}, ...columns.map(({ title, kind }, at) => h('td', { class: kind, 'data-title': title }, cells[at]))),
  );
  return h('table', { 'aria-label': label }, h('thead', {}, h('tr', {}, ...head)), h('tbody', {}, ...body));
}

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
 * Shows in `place` that a change is under way, and afterwards its error.
 * @param {Element} place
 * @param {string} status
 * @param {() => Promise<unknown>} work
 * @returns {Promise<boolean>} whether the work has succeeded
 */
export async function attempt(place, status, work) {
  replace(place, h('p', { class: 'sum', role: 'status' }, status));
  try {
    await work();
    replace(place);
    return true;
  } catch (error) {
    replace(place, problem(error));
    place.scrollIntoView({ block: 'nearest' });
    return false;
  }
}

/**
 * Shows a dialog until it is closed, or its view ends.
 * @param {HTMLDialogElement} dialog
 * @param {AbortSignal} signal
 * @returns {Promise<string>} the value that the dialog was closed with
 */
async function modal(dialog, signal) {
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
 * Asks before something is lost. The answer is no if the view ends first.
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
