export interface Options {
  /** Base URLs of the nodes or of a load balancer, including the module's path. Default: the page's own origin. */
  urls?: string[];
  /** Headers to send with every request, for example `{ authorization: "Bearer raftlet_..." }`. */
  headers?: Record<string, string>;
  /** How long to retry after network errors and 502, 503 or 504, in milliseconds. Default: 10,000. */
  patience?: number;
}

/** Query parameters. An array is sent as a repeated parameter. */
export type Query = Record<string, string | number | boolean | readonly (string | number | boolean)[] | undefined>;

/** A request body. Plain objects and arrays are sent as JSON, and anything else unchanged. */
export type Content = object | string | undefined;

