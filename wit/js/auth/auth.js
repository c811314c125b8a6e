// `raftlet/auth`: end-user authentication, rate limits and webhook verification. See `auth.d.ts`.
export { checkIdToken, idToken, oidcLoginPage } from './id-token.js';
export { RateLimit } from './rate-limit.js';
export { checkPassword, hashPassword, loggedIn, verifyPassword } from './password.js';
export { DAY, HOUR, Sessions } from './session.js';
export { verifyWebhook } from './webhook.js';

// Former names.
export { RateLimit as Limit } from './rate-limit.js';
export { oidcLoginPage as logInPage } from './id-token.js';
export { verifyPassword as passwordFits } from './password.js';
export { verifyWebhook as checkedWebhook } from './webhook.js';
