// The browser that looks at a console. Not here: what is expected of it.

import assert from 'node:assert/strict';
import { after } from 'node:test';
import { chromium } from 'playwright-core';

/** @typedef {import('playwright-core').Page} Page */
/** @typedef {import('./server.js').Server} Server */

const PHONE = { width: 390, height: 800 };
const HALF_SCREEN = { width: 800, height: 800 };
/** Pictures of the views are left here, to be looked at. */
const PICTURES = process.env.CONSOLE_PICTURES;

/**
 * The browser resolves this name to loopback, like the name of a site after DNS rebinding. A name below `localhost`
 * would not do: no site can own such a name, so the browser trusts it, and sends it `Sec-Fetch-Site`.
 */
export const REBOUND_NAME = 'news.example';

/** Chromium as the system has it, without requests of its own. */
function launch() {
  const args = ['background-networking', 'component-update', 'sync', 'gpu', 'quic'].map((name) => `--disable-${name}`);
  return chromium.launch({
    executablePath: process.env.CHROMIUM_BIN ?? '/usr/bin/chromium',
    args: [...args, '--no-first-run', '--no-proxy-server', `--host-resolver-rules=MAP ${REBOUND_NAME} 127.0.0.1`],
  });
}

const browser = await launch();
after(() => browser.close());

/** @param {import('playwright-core').BrowserContextOptions} [options] */
export const newContext = (options) => browser.newContext({ ignoreHTTPSErrors: true, ...options });

/**
 * A page that fails the test if it asks another host, breaks its own rules or throws.
 * @param {Server} server
 * @param {string} view
 * @param {import('playwright-core').BrowserContextOptions} [options]
 */
export async function visit(server, view, options) {
  const context = await newContext(options);
  const page = await context.newPage();
  /** @type {string[]} */
  const faults = [];
  page.setDefaultTimeout(10_000);
  page.on('pageerror', (error) => faults.push(`thrown: ${error.stack}`));
  // The console itself asks only about unsaved changes, and the test answers.
  page.on('dialog', (dialog) => dialog.type() === 'alert' && faults.push(`a script ran: ${dialog.message()}`));
  page.on('request', (request) => request.url().startsWith(server.console) || faults.push(`asked ${request.url()}`));
  // The browser also notes each answer that says no and each lost connection, which some tests ask for.
  const isAnswer = /** @param {string} text */ (text) =>
    /^Failed to load resource: (the server responded|net::ERR_(CONNECTION_|EMPTY_RESP|INCOMPLETE_))/.test(text);
  page.on('console', (message) => isAnswer(message.text()) || faults.push(message.text()));
  await page.goto(`${server.console}/${view}`);
  return { page, done: () => context.close().then(() => assert.deepEqual(faults, [])) };
}

/**
 * @param {Page} page
 * @param {string} name
 * @param {string} password
 */
export async function logIn(page, name, password) {
  await page.getByLabel('User').fill(name);
  await page.getByLabel('Password').fill(password);
  await page.keyboard.press('Enter');
}

/**
 * Checks that a page fits a phone and half a screen, and has a dark form, and takes its pictures.
 * @param {Page} page
 * @param {string} name
 */
export async function look(page, name) {
  await page.setViewportSize(PHONE);
  await page.emulateMedia({ colorScheme: 'dark' });
  await page.waitForFunction((width) => document.documentElement.scrollWidth <= width, PHONE.width);
  assert.equal(await page.evaluate(() => getComputedStyle(document.body).backgroundColor), 'rgb(20, 24, 28)');
  await picture(page, `${name}-phone-dark`);
  await page.setViewportSize(HALF_SCREEN);
  await page.emulateMedia({ colorScheme: 'light' });
  await page.waitForFunction(() =>
    [document.documentElement, ...document.querySelectorAll('.members')].every(
      (element) => element.scrollWidth <= element.clientWidth,
    ),
  );
  await picture(page, `${name}-800`);
  await page.setViewportSize({ width: 1280, height: 800 });
  await picture(page, name);
}

/**
 * @param {Page} page
 * @param {string} name
 */
async function picture(page, name) {
  if (PICTURES) {
    await page.screenshot({ path: `${PICTURES}/${name}.png`, fullPage: true });
  }
}
