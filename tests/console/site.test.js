// The manual's site in Chromium: no code block scrolls sideways, and no flag breaks at a hyphen.

import assert from 'node:assert/strict';
import { execFileSync, spawnSync } from 'node:child_process';
import { mkdtempSync, readdirSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';
import { pathToFileURL } from 'node:url';
import { newContext } from './page.js';

/** Runs in the page. Returns the number of its code blocks, and the texts that are laid out wrongly. */
function measure() {
  const blocks = [...document.querySelectorAll('main pre > code')];
  const scrolling = blocks.filter((block) => block.scrollWidth > block.clientWidth).map((block) => block.textContent);
  const broken = [];
  const walker = document.createTreeWalker(document.querySelector('main') ?? document, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    for (const flag of (walker.currentNode.textContent ?? '').matchAll(/(?<![\w-])--\w[\w-]*/g)) {
      const range = new Range();
      range.setStart(walker.currentNode, flag.index);
      range.setEnd(walker.currentNode, flag.index + flag[0].length);
      if (new Set([...range.getClientRects()].map(({ top }) => top)).size > 1) {
        broken.push(flag[0]);
      }
    }
  }
  return { blocks: blocks.length, scrolling, broken };
}

test('the site fits a window of 1,280 pixels', async (t) => {
  if (spawnSync('mdbook', ['--version']).error) {
    return t.skip('NOT CHECKED: the site, for there is no mdbook');
  }
  const site = mkdtempSync(join(tmpdir(), 'etch-site-'));
  t.after(() => rmSync(site, { recursive: true }));
  execFileSync('mdbook', ['build', '--dest-dir', site], { cwd: '../..', stdio: 'pipe' });
  const context = await newContext({ viewport: { width: 1280, height: 800 } });
  t.after(() => context.close());
  const page = await context.newPage();
  const files = readdirSync(site, { recursive: true, encoding: 'utf8' });
  const pages = [];
  // mdBook's `print.html` repeats all pages.
  for (const file of files.filter((file) => file.endsWith('.html') && file !== 'print.html')) {
    await page.goto(pathToFileURL(join(site, file)).href);
    await page.evaluate(() => document.fonts.ready);
    pages.push(await page.evaluate(measure));
  }
  const blocks = pages.reduce((sum, { blocks }) => sum + blocks, 0);
  const [scrolling, broken] = [pages.flatMap((one) => one.scrolling), pages.flatMap((one) => one.broken)];
  t.diagnostic(`${scrolling.length} of ${blocks} code blocks scroll sideways, and ${broken.length} flags are broken`);
  assert.ok(blocks > 100);
  assert.deepEqual({ scrolling, broken }, { scrolling: [], broken: [] });
});
