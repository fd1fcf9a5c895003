// Creates a fresh JWT (HS256) for each call. WebCrypto is not used because browsers offer it only on secure origins.

import { hmac, sha256 } from './vendor/abi.js';

const encode = (bytes) => btoa(String.fromCharCode(...bytes)).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
const text = (value) => new TextEncoder().encode(value);

export function token(secret, now = Date.now()) {
  const key = Uint8Array.from(secret.replace(/^0x/, '').match(/../g) ?? [], (digits) => parseInt(digits, 16));
  const claims = [{ alg: 'HS256', typ: 'JWT' }, { iat: Math.floor(now / 1000) }].map((part) => encode(text(JSON.stringify(part)))).join('.');
  return `${claims}.${encode(hmac(sha256, key, text(claims)))}`;
}
