// Imported before the module's own code, which may keep `Date.now` or `Math.random` when it is loaded.
import './engine.js';
import { write } from 'raftlet:machine/log@0.1.0';
import { replacements } from './globals.js';
import { located } from './positions.js';
import { explained } from './unsupported.js';

// While a module is built, there is no host yet.
export const outside = { isBuilt: false };

/** Prepares a message for the host, which can't take a lone surrogate. bundler/bundle.js defines the constant. */
export const forHost = (message) => explained(located(RAFTLET_POSITIONS, message)).toWellFormed();
export const log = (level, message) => outside.isBuilt && write(level, forHost(message));

for (const [object, name, value] of replacements(log)) {
  Object.defineProperty(object, name, { value, writable: true, configurable: true });
}
