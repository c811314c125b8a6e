/** An error response from the module or the cluster. */
export class Refusal extends Error {
  /*::readonly */status/*: number*/;
  /** The response body: a problem document (RFC 9457), or whatever the module returned. */
  /*::readonly */body/*: unknown*/;

  constructor(status/*: number*/, body/*: unknown*/) {
    const { title, detail } = Object(body)/*:: as { title?: string; detail?: string }*/;
    super([status, title ?? (typeof body === "string" ? body.trim() : ""), detail].filter(Boolean).join(" "));
    this.name = "Refusal";
    this.status = status;
    this.body = body;
  }
}

const PAUSE = 200;
const UNANSWERED = [502, 503, 504];

class Connection {
  /*::readonly */#urls/*: string[]*/;
  /*::readonly */#headers/*: Record<string, string>*/;
  /*::readonly */#patience/*: number*/;
  #node = 0;

  constructor({ urls = [HERE], headers = {}, patience = 10_000 }/*: Options*/) {
    this.#urls = urls.map((url) => url.replace(/\/$/, ""));
    this.#headers = headers;
    this.#patience = patience;
  }

  /** Sends a request, and retries on the next node. A write keeps its idempotency key, so it is applied only once. */
  async send(method/*: string*/, path/*: string*/, search/*: URLSearchParams*/, more/*: RequestInit*/)/*: Promise<Response>*/ {
    // `fetch` resolves dot segments even if they are percent-encoded, and would request a different path.
    if (/\/\.\.?(\/|$)/.test(path)) throw new TypeError(`a path segment can't be "." or "..": ${path}`);
    // With a relative base URL, `//name` would address another host.
    if (path.startsWith("//") && this.#urls.includes("")) throw new TypeError(`a path can't begin with "//": ${path}`);
    const headers = new Headers({ ...this.#headers, ...(more.headers/*:: as Record<string, string>*/) });
    if (method !== "GET") headers.set("idempotency-key", `"${key()}"`);
    const end = Date.now() + this.#patience;
    for (;;) {
      try {
        const url = `${this.#urls[this.#node]}${path}?${search}`.replace(/\?$/, "");
        const response = await fetch(url, { ...more, method, headers });
        if (!UNANSWERED.includes(response.status) || Date.now() > end) return response;
      } catch (error) {
        if (more.signal?.aborted || Date.now() > end) throw error;
      }
      this.#node = (this.#node + 1) % this.#urls.length;
      await new Promise((resolve) => setTimeout(resolve, PAUSE));
    }
  }

  async ask/*::<T>*/(method/*: string*/, path/*: string*/, query/*::?: Query*/, content/*::?: Content*/)/*: Promise<T>*/ {
    const isJson = Object.prototype.toString.call(content) === "[object Object]" || Array.isArray(content);
    const body = isJson ? JSON.stringify(content) : ((content ?? null)/*:: as BodyInit | null*/);
    const headers/*: Record<string, string>*/ = isJson ? { "content-type": "application/json" } : {};
    return (await read(await this.send(method, path, parameters(query), { body, headers })))/*:: as T*/;
  }

  follow/*::<T>*/(path/*: string*/, query/*::?: Query*/, signal/*::?: AbortSignal*/)/*: AsyncGenerator<T | undefined, void, void>*/ {
    const ended = new AbortController();
    const end = () => ended.abort();
    if (signal?.aborted) end();
    signal?.addEventListener("abort", end, { signal: ended.signal });
    const answers = this.#answers/*::<T>*/(path, parameters(query), ended);
    // Without the abort, `return()` would wait for the pending long poll.
    const finish = answers.return.bind(answers);
    answers.return = (value) => {
      end();
      return finish(value);
    };
    return answers;
  }

  async *#answers/*::<T>*/(path/*: string*/, search/*: URLSearchParams*/, ended/*: AbortController*/)/*: AsyncGenerator<T | undefined, void, void>*/ {
    try {
      for (let known/*: string | null*/ = null; ; ) {
        const headers/*: Record<string, string>*/ = { prefer: "wait=30", ...(known && { "if-none-match": known }) };
        const response/*: Response*/ = await this.send("GET", path, search, { headers, signal: ended.signal });
        if (response.status === 304) continue;
        known = response.headers.get("etag");
        // A feed returns the next query string, or an empty one at its end.
        const next = response.headers.get("raftlet-follow");
        // A 404 with an `ETag` comes from the module. One without is the node's own error, and is thrown.
        yield response.status === 404 && known ? undefined : ((await read(response))/*:: as T*/);
        if (next === "") return;
        if (next) [search, known] = [new URLSearchParams(next), null];
      }
    } catch (error) {
      if (!ended.signal.aborted) throw error;
    } finally {
      ended.abort();
    }
  }

  /** Percent-encodes a path parameter. A wildcard parameter keeps its slashes. */
  static part(value/*: string | number*/, isOne = true)/*: string*/ {
    return isOne ? encodeURIComponent(value) : String(value).split("/").map(encodeURIComponent).join("/");
  }
}

function parameters(query/*: Query*/ = {})/*: URLSearchParams*/ {
  const given = Object.entries(query).flatMap(([name, value]) => [value ?? []].flat().map((one) => [name, String(one)]));
  return new URLSearchParams(given);
}

/** A random idempotency key. `crypto.randomUUID` isn't available on pages without HTTPS. */
function key()/*: string*/ {
  return Array.from(crypto.getRandomValues(new Uint32Array(4)), (word) => word.toString(36)).join("-");
}

async function read(response/*: Response*/)/*: Promise<unknown>*/ {
  const type = response.headers.get("content-type") ?? "";
  const isText = !type || type.startsWith("text/");
  const body = /[/+]json/.test(type) ? await response.json() : await (isText ? response.text() : response.blob());
  if (!response.ok) throw new Refusal(response.status, body);
  return body === "" ? undefined : body;
}
