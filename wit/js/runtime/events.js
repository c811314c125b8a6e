// `Event`, `EventTarget`, `AbortController` and `AbortSignal`. There is no tree of targets, so events don't bubble.

export class Event {
  /** @type {EventTarget | null} */
  target = null;
  /** @type {EventTarget | null} */
  currentTarget = null;
  defaultPrevented = false;
  _isStopped = false;

  /**
   * @param {string} type
   * @param {EventInit} [init]
   */
  constructor(type, init) {
    this.type = String(type);
    this.cancelable = Boolean(init?.cancelable);
  }

  preventDefault() {
    this.defaultPrevented = this.cancelable;
  }

  stopPropagation() {}

  stopImmediatePropagation() {
    this._isStopped = true;
  }
}

/** @typedef {((event: Event) => void) | { handleEvent(event: Event): void }} Listener */

export class EventTarget {
  /** @type {{ type: string, listener: Listener, once: boolean }[]} */
  #listeners = [];

  /** @type {(type: string, listener: Listener | null, options?: { once?: boolean, signal?: AbortSignal }) => void} */
  addEventListener(type, listener, options) {
    if (!listener || options?.signal?.aborted || this.#listeners.some((known) => known.type === type && known.listener === listener)) return;
    this.#listeners.push({ type, listener, once: Boolean(options?.once) });
    options?.signal?.addEventListener('abort', () => this.removeEventListener(type, listener));
  }

  /** @type {(type: string, listener: Listener) => void} */
  removeEventListener(type, listener) {
    this.#listeners = this.#listeners.filter((known) => known.type !== type || known.listener !== listener);
  }

  /** @param {Event} event */
  dispatchEvent(event) {
    event.target = event.currentTarget = this;
    for (const known of this.#listeners.filter(({ type }) => type === event.type)) {
      if (event._isStopped || !this.#listeners.includes(known)) continue;
      const { type, listener, once } = known;
      if (once) this.removeEventListener(type, listener);
      if (typeof listener === 'function') listener.call(this, event);
      else listener.handleEvent(event);
    }
    event.currentTarget = null;
    event._isStopped = false;
    return !event.defaultPrevented;
  }
}

/** @type {(signal: AbortSignal, reason: unknown) => AbortSignal} */
function abort(signal, reason = new DOMException('This operation was aborted', 'AbortError')) {
  if (signal.aborted) return signal;
  Object.assign(signal, { aborted: true, reason });
  const event = new Event('abort');
  signal.dispatchEvent(event);
  signal.onabort?.(event);
  return signal;
}

export class AbortSignal extends EventTarget {
  aborted = false;
  /** @type {unknown} */
  reason;
  /** @type {((event: Event) => void) | null} */
  onabort = null;

  throwIfAborted() {
    if (this.aborted) throw this.reason;
  }

  /** @param {unknown} [reason] */
  static abort(reason) {
    return abort(new AbortSignal(), reason);
  }

  /** @param {Iterable<AbortSignal>} signals */
  static any(signals) {
    const any = new AbortSignal();
    for (const signal of signals) {
      if (signal.aborted) return abort(any, signal.reason);
      signal.addEventListener('abort', () => abort(any, signal.reason));
    }
    return any;
  }

  static timeout() {
    throw new Error('a replicated module has no AbortSignal.timeout: time stands still during a request');
  }
}

export class AbortController {
  signal = new AbortSignal();

  /** @param {unknown} [reason] */
  abort(reason) {
    abort(this.signal, reason);
  }
}
