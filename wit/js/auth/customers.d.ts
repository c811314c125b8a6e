// `raftlet/customers` is the former name of `raftlet/auth`.
export * from './auth.js';
