// Loaded before the code of a module that uses `crypto.subtle`, and only then: see `build.js`.
import { crypto } from './globals.js';
import { CryptoKey, subtle } from './subtle.js';

Object.assign(crypto, { subtle });
Object.assign(globalThis, { CryptoKey });
