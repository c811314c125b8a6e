const PROBLEM = 'application/problem+json';
/** @type {Record<number, string>} */
const TITLES = { 400: 'Bad Request', 401: 'Unauthorized', 403: 'Forbidden', 429: 'Too Many Requests', 500: 'Internal Server Error' };

/** An error that becomes an RFC 9457 response when a handler throws it. Hono calls `getResponse`. */
export class Problem extends Error {
  /**
   * @param {number} status
   * @param {string} detail
   * @param {Record<string, string>} headers
   */
  constructor(status, detail, headers = {}) {
    super(detail);
    this.status = status;
    this.headers = { 'content-type': PROBLEM, ...headers };
  }

  get document() {
    return JSON.stringify({ title: TITLES[this.status], status: this.status, detail: this.message });
  }

  getResponse() {
    return new Response(this.document, { status: this.status, headers: this.headers });
  }
}

/** Logs a mistake in the module's settings or build, and returns the 500 that names it. `detail` must not contain a secret. */
export function misconfigured(/** @type {string} */ detail) {
  console.error(detail);
  return new Problem(500, detail);
}
