// A server with a console for a test. Not here: the browser (`page.js`).

import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';

/** Set by run.sh. */
const etch = process.env.ETCH_BIN ?? '';
const STARTED = 60_000;

/** A member that listens on ports of the system's choice. */
export class Server {
  /** Where clients are served. */
  client = '';
  /** Where the page is. */
  console = '';
  #dir = mkdtempSync(join(tmpdir(), 'etch-console-'));
  /** @type {import('node:child_process').ChildProcess | undefined} */
  #process;

  /**
   * @param {string[]} flags
   * @param {'http' | 'https'} scheme of the console
   */
  static async start(flags = [], scheme = 'http') {
    const server = new Server();
    server.run = () => server.#run(flags, scheme);
    await server.run();
    return server;
  }

  /**
   * Three members, `db1` to `db3`.
   * @param {(name: string) => string[]} flags
   */
  static async cluster(flags) {
    // An address of their own, so that no other listener takes one of these ports before its member does.
    const host = '127.0.0.2';
    const sockets = [1, 2, 3].map(() => createServer().listen(0, host));
    await Promise.all(sockets.map((socket) => once(socket, 'listening')));
    const ports = sockets.map((socket) => /** @type {import('node:net').AddressInfo} */ (socket.address()).port);
    await Promise.all(sockets.map((socket) => once(socket.close(), 'close')));
    const urls = ports.map((port) => `http://${host}:${port}`);
    const list = `--initial-cluster=${urls.map((url, at) => `db${at + 1}=${url}`)}`;
    const start = /** @param {string} url @param {number} at */ (url, at) => {
      const name = `db${at + 1}`;
      const own = [`--name=${name}`, `--listen-peer-urls=${url}`, `--initial-advertise-peer-urls=${url}`];
      return Server.start([...own, list, ...flags(name)]);
    };
    return Promise.all(urls.map(start));
  }

  /** Starts the process again. */
  run = async () => {};

  /** @param {NodeJS.Signals} signal */
  signal(signal) {
    this.#process?.kill(signal);
  }

  /**
   * @param {string[]} flags
   * @param {string} scheme
   */
  async #run(flags, scheme) {
    const any = 'http://127.0.0.1:0';
    const urls = { 'listen-client-urls': any, 'advertise-client-urls': any, 'listen-peer-urls': any };
    // An open page finds the member again after a restart.
    const page = this.console || `${scheme}://127.0.0.1:0`;
    const all = { ...urls, 'data-dir': join(this.#dir, 'data'), 'listen-console-urls': page };
    const named = Object.entries(all).map(([name, value]) => `--${name}=${value}`);
    this.#process = spawn(etch, [...named, ...flags], { stdio: ['ignore', 'ignore', 'pipe'] });
    const lines = createInterface({ input: /** @type {import('node:stream').Readable} */ (this.#process.stderr) });
    await new Promise((resolve, reject) => {
      const late = setTimeout(() => reject(new Error('the server does not start')), STARTED);
      this.#process?.once('exit', () => reject(new Error('the server has ended')));
      lines.on('line', (line) => {
        const { msg, address } = JSON.parse(line);
        if (msg === 'serving the console') {
          this.console = `${scheme}://${address}`;
        } else if (msg === 'listening for client traffic') {
          this.client = `http://${address}`;
        } else if (msg === 'ready to serve client requests') {
          clearTimeout(late);
          resolve(undefined);
        }
      });
    });
  }

  /**
   * A command of etchctl.
   * @param {...string} args
   */
  ctl(...args) {
    return execFileSync(etch, ['ctl', '--endpoints', this.client, ...args], { encoding: 'utf8' });
  }

  /**
   * Writes a key whose name or value an argument cannot hold.
   * @param {string | Uint8Array} key
   * @param {string | Uint8Array} value
   */
  async put(key, value) {
    const base64 = /** @param {string | Uint8Array} bytes */ (bytes) => Buffer.from(bytes).toString('base64');
    const body = JSON.stringify({ key: base64(key), value: base64(value) });
    const answer = await fetch(`${this.client}/v3/kv/put`, { method: 'POST', body });
    if (!answer.ok) {
      throw new Error(await answer.text());
    }
  }

  /**
   * Restores the server from a snapshot of itself.
   * @param {...string} flags of `etchutl snapshot restore`
   */
  async restore(...flags) {
    const [snapshot, data] = ['snapshot', 'data'].map((name) => join(this.#dir, name));
    this.ctl('snapshot', 'save', snapshot);
    await this.kill();
    rmSync(data, { recursive: true });
    execFileSync(etch, ['utl', 'snapshot', 'restore', snapshot, '--data-dir', data, ...flags], { stdio: 'pipe' });
    await this.run();
  }

  async kill() {
    if (this.#process?.kill('SIGKILL')) {
      await once(this.#process, 'exit');
    }
  }

  async stop() {
    await this.kill();
    rmSync(this.#dir, { recursive: true, force: true });
  }
}
