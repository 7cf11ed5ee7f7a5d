// What a page of another site can do with the JSON API of a member or a gRPC proxy. All sites are on loopback.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { createServer, request } from 'node:http';
import { connect } from 'node:net';
import { createInterface } from 'node:readline';
import { after, test } from 'node:test';
import { newContext, REBOUND_NAME } from './page.js';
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
  const rebound = member.client.replace('127.0.0.1', REBOUND_NAME);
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

/**
 * Starts a reverse proxy, and returns its URL.
 * @param {import('node:test').TestContext} t
 * @param {Server} member
 * @param {boolean} keepsHost Otherwise the proxy sends the member's address as `Host`, as nginx does by default.
 */
async function startReverseProxy(t, member, keepsHost) {
  const { host, hostname, port } = new URL(member.client);
  const changed = keepsHost ? {} : { host };
  const front = createServer((asked, response) => {
    const options = { method: asked.method, headers: { ...asked.headers, ...changed } };
    const forwarded = request(member.client + asked.url, options, (answer) => {
      answer.pipe(response.writeHead(answer.statusCode ?? 502, answer.headers));
    });
    asked.pipe(forwarded.on('error', () => response.destroy()));
  });
  front.on('upgrade', (asked, socket) => {
    const headers = Object.entries({ ...asked.headers, ...changed }).map(([name, value]) => `${name}: ${value}\r\n`);
    const back = connect(Number(port), hostname).on('error', () => socket.destroy());
    back.write(`GET ${asked.url} HTTP/1.1\r\n${headers.join('')}\r\n`);
    socket.on('error', () => back.destroy());
    socket.pipe(back).pipe(socket);
  });
  await once(front.listen(0, '127.0.0.1'), 'listening');
  t.after(() => front.close().closeAllConnections());
  return `http://127.0.0.1:${/** @type {import('node:net').AddressInfo} */ (front.address()).port}`;
}

test('only its own page gets access through a reverse proxy', async (t) => {
  const member = await Server.start();
  t.after(() => member.stop());
  member.ctl('put', 'secret', 'hunter2');
  for (const keepsHost of [true, false]) {
    const front = await startReverseProxy(t, member, keepsHost);
    // Chromium does not say from which site a WebSocket comes, so the member must compare the hosts.
    assert.deepEqual(await attempt(member, `${front}/version`, front), { ...EVERYTHING, watches: keepsHost });
    assert.deepEqual(await attempt(member, SITE, front), NOTHING);
  }
});
