// Verifies the signed webhooks of Stripe and of Standard Webhooks, exactly as `wit/src/web/webhook.rs` does.
import { concat, constantTimeEqual, fromBase64, toBase64, toHex, utf8 } from '../runtime/bytes.js';
import { hmac } from '../runtime/primitives.js';
import { misconfigured, Problem } from '../runtime/problem.js';
/**
 * @import * as auth from './auth.js'
 * @typedef {object} Signed
 * @property {string} time
 * @property {string} prefix What is signed before the body.
 * @property {Uint8Array[]} keys
 * @property {string[]} shown
 * @property {(tag: Uint8Array) => string} encode
 */

/** The maximum difference between a webhook's timestamp and the cluster's time. */
const AGE_SECONDS_MAX = 5 * 60;
/** Enough for dozens of signatures. A longer header would only burn fuel. */
const HEADER_BYTES_MAX = 4 << 10;
const PREFIX = 'whsec_';

const unsigned = () => new Problem(401, 'the webhook has no valid signature');

/** Without the whitespace, byte order mark and quotes that come along when a secret is pasted or read from a file. */
const cleaned = (/** @type {string} */ secret) => secret.replace(/^[\s"'“”‘’]+|[\s"'“”‘’]+$/g, '');

/** @type {(headers: Headers, name: string) => string} */
function header(headers, name) {
  const value = headers.get(name) ?? '';
  if (value.length > HEADER_BYTES_MAX) throw unsigned();
  return value;
}

/**
 * `t=TIME,v1=SIGNATURE`, with two signatures while the secret is rotated. Stripe's key is the whole secret, including its prefix. Other
 * senders use this format with any text as the key.
 * @type {(value: string, secret: string) => Signed}
 */
function ofStripe(value, secret) {
  const parts = value.split(',').map((part) => part.trim());
  const time = parts.find((part) => part.startsWith('t='))?.slice(2) ?? '';
  const shown = parts.filter((part) => part.startsWith('v1=')).map((part) => part.slice(3).toLowerCase());
  const clean = cleaned(secret);
  const keys = new Set([clean, clean.startsWith(PREFIX) ? clean : PREFIX + clean, secret]);
  return { time, prefix: `${time}.`, keys: [...keys].map(utf8), shown, encode: toHex };
}

/** @type {(headers: Headers, secret: string, setting: string) => Signed} */
function ofStandard(headers, secret, setting) {
  const [id, time, signatures] = ['id', 'timestamp', 'signature'].map((name) => header(headers, `webhook-${name}`));
  const shown = signatures.split(' ').filter((one) => one.startsWith('v1,')).map((one) => one.slice(3));
  if (!shown.length) throw unsigned();
  const key = fromBase64(cleaned(secret).replace(/^(v1,)?(whsec_)?|\s/g, ''));
  // Not a 500: the secret may be right for Stripe, and anybody can send these headers.
  if (!key?.length) throw new Problem(401, `the setting ${setting} is not base64, so it cannot verify a Standard Webhook`);
  return { time, prefix: `${id}.${time}.`, keys: [key], shown, encode: toBase64 };
}

/** @type {typeof auth.verifyWebhook} */
export async function verifyWebhook(request, { context }, setting) {
  const secret = context.setting(setting) ?? '';
  if (['', PREFIX].includes(cleaned(secret))) throw misconfigured(`the setting ${setting} is missing or empty: raftlet module deploy --set ${setting}=...`);
  const stripe = header(request.headers, 'stripe-signature');
  const { time, prefix, keys, shown, encode } = stripe ? ofStripe(stripe, secret) : ofStandard(request.headers, secret, setting);
  const body = new Uint8Array(await request.arrayBuffer());
  const signed = concat(utf8(prefix), body);
  const hasSigned = (/** @type {Uint8Array} */ key) => {
    const expected = utf8(encode(hmac('sha256', key, signed)));
    return shown.some((one) => one.length === expected.length && constantTimeEqual(expected, utf8(one)));
  };
  if (!keys.some(hasSigned)) throw unsigned();
  const isRecent = /^\d+$/.test(time) && Math.abs(Math.floor(context.timeMs / 1_000) - Number(time)) <= AGE_SECONDS_MAX;
  if (!isRecent) throw new Problem(401, 'the webhook is too old');
  try {
    return JSON.parse(new TextDecoder().decode(body));
  } catch {
    throw new Problem(400, "the webhook's body is not JSON");
  }
}
