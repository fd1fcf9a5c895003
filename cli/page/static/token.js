// Creates the one-time tokens of flashblocks/wire/jwt.py. Browsers offer WebCrypto's HMAC only on secure origins.

import { hmac, sha256 } from './vendor/abi.js';

const NONCE_BYTES = 12;

const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join('');
const text = (value) => new TextEncoder().encode(value);

/** Return the Authorization header for one request with this body, to the server with the name `recipient`. */
export function oneTimeHeader(secret, recipient, body) {
  const key = Uint8Array.from(secret.replace(/^0x/, '').match(/../g) ?? [], (digits) => parseInt(digits, 16));
  const derived = sha256(Uint8Array.of(...text('one-time tokens'), ...key));
  const nonce = crypto.getRandomValues(new Uint8Array(NONCE_BYTES));
  const claims = `Bearer once.${hex(hmac(sha256, text(recipient), text(body)))}.${hex(nonce)}`;
  return `${claims}.${hex(hmac(sha256, derived, text(claims)))}`;
}
