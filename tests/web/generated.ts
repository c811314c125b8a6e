// A client that third-party tools generate from `/_/openapi.json`.
import createClient from "openapi-fetch";
import type { paths } from "./api.js";

declare const process: { argv: string[] };

const [, , baseUrl = ""] = process.argv;
const api = createClient<paths>({ baseUrl });
const status = await api.GET("/_/status");
const report = await api.GET("/events/{event}", { params: { path: { event: "über/alles" } } });
const missing = await api.GET("/events/{event}", { params: { path: { event: "none" } } });
console.log(JSON.stringify([(status.data as { role: string }).role.length > 0, report.data, missing.error?.status]));
