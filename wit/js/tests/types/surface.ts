// Each source has what its .d.ts says.
type Has<Surface, Source extends Surface> = Source;
export type Auth = Has<typeof import('../../auth/auth.js'), typeof import('source/auth/auth')>;
export type Customers = Has<typeof import('../../auth/customers.js'), typeof import('source/auth/customers')>;
export type Tasks = Has<typeof import('../../tasks/tasks.js'), typeof import('source/tasks/tasks')>;
export type Worker = Has<typeof import('../../tasks/worker.js'), typeof import('source/tasks/worker')>;
