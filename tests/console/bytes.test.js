// Bytes as text and back, in Node: the module needs no page.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import * as bytes from '../../crates/server/console/bytes.js';
import { readLink } from '../../crates/server/console/links.js';

const of = /** @param {string} text */ (text) => new TextEncoder().encode(text);

test('any bytes are shown on one line of visible text, and read back', () => {
  for (const [name, shown] of /** @type {[Uint8Array, string][]} */ ([
    [of('/registry/pods/ü'), '/registry/pods/ü'],
    [of('a\nb\tc\\x41'), 'a\\x0ab\\x09c\\x5cx41'],
    [of('C:\\new\\table\\\\X41\\'), 'C:\\new\\table\\\\X41\\'],
    [Uint8Array.of(0x5c, 0xff, ...of('\\x41'), 0x5c, 0), '\\\\xff\\x5cx41\\\\x00'],
    [of('a?b=c#d'), 'a?b=c#d'],
    [Uint8Array.of(0, 0x41, 0xff, 0xc3, 0xbc, 0xc3), '\\x00A\\xffü\\xc3'],
    [of('gpj.\u202eexe'), 'gpj.\\xe2\\x80\\xaeexe'],
    [of('\ufeffa\u00a0b'), '\\xef\\xbb\\xbfa\\xc2\\xa0b'],
    [of('<b>&amp;</b>'), '<b>&amp;</b>'],
    [new Uint8Array(), ''],
  ])) {
    assert.equal(bytes.show(name), shown);
    assert.deepEqual(bytes.parse(shown), name);
    const link = readLink(`#/key/${encodeURIComponent(shown)}`);
    assert.deepEqual(link.argument, name);
  }
  const all = Uint8Array.from({ length: 512 }, (_, at) => (at * 7) & 0xff);
  assert.deepEqual(bytes.parse(bytes.show(all)), all);
  assert.match(bytes.show(all), /^[\x20-\x7e]*$/);
  assert.deepEqual(bytes.parse('a\\b'), of('a\\b'), 'what is no escape is meant as it is');
});

test('a long name loses its middle', () => {
  assert.equal(bytes.short('ü'.repeat(100)), 'ü'.repeat(100));
  assert.equal(bytes.short(`${'L'.repeat(5000)}/end/`), `${'L'.repeat(69)}…${'L'.repeat(25)}/end/`);
});

test('the range of a prefix ends where the next one begins', () => {
  assert.deepEqual(bytes.endOf(of('a/')), of('a0'));
  assert.deepEqual(bytes.endOf(Uint8Array.of(0x61, 0xff, 0xff)), of('b'));
  assert.deepEqual(bytes.endOf(Uint8Array.of(0xff)), bytes.NO_END);
  assert.deepEqual(bytes.endOf(new Uint8Array()), bytes.NO_END);
});

test('a value is edited as text only if a text field gives it back unchanged', () => {
  for (const text of ['two\nlines\tü', 'a=1\r\nb=2\r\n', '12\u00a0€', 'می\u200cخواهم', '👩\u200d💻', '\ufeffa', '']) {
    const editable = bytes.asEditable(of(text));
    assert.ok(editable && !editable.text.includes('\r'), text);
    assert.deepEqual(bytes.fromEditable(editable), of(text));
  }
  for (const value of [of('a\r\nb\n'), of('a\rb'), of('a\r\r\n'), Uint8Array.of(0xff), of('\u0000'), of('\u202e')]) {
    assert.equal(bytes.asEditable(value), null);
    assert.deepEqual(bytes.parseHex(bytes.toHex(value)), value);
  }
  assert.equal(bytes.parseHex('0f a'), null);
  assert.equal(bytes.parseHex('xy'), null);
});

test('base64 and the dump have every byte', () => {
  const all = Uint8Array.from({ length: 70_000 }, (_, at) => at & 0xff);
  assert.deepEqual(bytes.fromBase64(bytes.toBase64(all)), all);
  assert.equal(bytes.hexDump(of('0123456789abcdef!\n')).split('\n')[1].trimEnd(), `00000010  21 0a${' '.repeat(44)}!.`);
});
