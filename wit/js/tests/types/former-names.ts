// The type declarations still have the names of release 0.3.
import type { LaterInit, Store } from '../../index.js';
import { checkedWebhook, Limit, logInPage, passwordFits, type Sessions } from '../../auth/customers.js';
import type { TasksOptions } from '../../tasks/tasks.js';
import type { Asked, TestHost } from '../../testing/test.js';

export const limit: Limit = new Limit(1, 1);
export const functions = [checkedWebhook, logInPage, passwordFits];
export const options: TasksOptions = { attempts: 1, pauseMs: 1, pauseMaxMs: 1 };
export const history = (host: TestHost): Asked[] => host.asked;
export type Members = [Store['attempt'], Sessions['customer'], TestHost['badDay'], LaterInit];
