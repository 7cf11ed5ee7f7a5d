// What a page of another site can do with the JSON API of a member or a gRPC proxy. All sites are on loopback.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { createInterface } from 'node:readline';
import { after, test } from 'node:test';
import { newContext } from './page.js';
import { Server } from './server.js';

const site = createServer((_, response) => response.end('another site')).listen(0, '127.0.0.1');
await once(site, 'listening');
after(() => site.close().closeAllConnections());
const { port } = /** @type {import('node:net').AddressInfo} */ (site.address());
const SITE = `http://127.0.0.1:${port}`;

/**
 * Starts a gRPC proxy that runs until the test ends, and returns its URL.
 * @param {import('node:test').TestContext} t
 * @param {Server} member
 * @param {string} host a loopback address that no other listener uses
 * @param {string[]} flags
 */
async function startProxy(t, member, host, flags) {
  const words = ['grpc-proxy', 'start', `--endpoints=${member.client}`, `--listen-addr=${host}:${port}`, ...flags];
  const proxy = spawn(process.env.ETCH_BIN ?? '', words, { stdio: ['ignore', 'ignore', 'pipe'] });
  t.after(() => proxy.kill('SIGKILL'));
  for await (const line of createInterface({ input: proxy.stderr })) {
    if (line.includes('started gRPC proxy')) {
      return `http://${host}:${port}`;
    }
  }
  throw new Error('the proxy has ended');
}

/**
 * Lets a page try to write a key, to read a key and to open a watch. Returns what has worked.
 * @param {Server} member
 * @param {string} url of the page
 * @param {string} api
 */
async function attempt(member, url, api) {
  member.ctl('del', 'written');
  const context = await newContext();
  const page = await context.newPage();
  await page.goto(url);
  const [reads, watches] = await page.evaluate(async (api) => {
    const post = /** @param {string} key */ (key) => ({ method: 'POST', body: JSON.stringify({ key: btoa(key) }) });
    await fetch(`${api}/v3/kv/put`, { ...post('written'), mode: 'no-cors' }).catch(() => {});
    const read = await fetch(`${api}/v3/kv/range`, post('secret')).catch(() => new Response());
    const socket = new WebSocket(`${api.replace('http', 'ws')}/v3/watch`);
    const opens = new Promise((resolve) => {
      socket.onopen = () => resolve(true);
      socket.onerror = () => resolve(false);
    });
    return [(await read.text()).includes(btoa('hunter2')), await opens];
  }, api);
  await context.close();
  return { writes: member.ctl('get', 'written') !== '', reads, watches };
}

const NOTHING = { writes: false, reads: false, watches: false };
const EVERYTHING = { writes: true, reads: true, watches: true };

test('a page of another site gets no access by default', async (t) => {
  const member = await Server.start();
  t.after(() => member.stop());
  member.ctl('put', 'secret', 'hunter2');
  const proxy = await startProxy(t, member, '127.0.0.3', []);
  assert.deepEqual(await attempt(member, SITE, member.client), NOTHING);
  assert.deepEqual(await attempt(member, SITE, proxy), NOTHING);
  // Chromium resolves this name to loopback, as it would resolve the name of a site after DNS rebinding.
  const rebound = member.client.replace('127.0.0.1', 'news.localhost');
  assert.deepEqual(await attempt(member, `${rebound}/version`, rebound), NOTHING);
});

test('a page that --cors names gets access', async (t) => {
  const member = await Server.start([`--cors=${SITE}`]);
  t.after(() => member.stop());
  member.ctl('put', 'secret', 'hunter2');
  const proxy = await startProxy(t, member, '127.0.0.4', [`--cors=${SITE}`]);
  for (const api of [member.client, proxy]) {
    assert.deepEqual(await attempt(member, SITE, api), EVERYTHING);
    assert.deepEqual(await attempt(member, `http://localhost:${port}`, api), NOTHING);
  }
});
