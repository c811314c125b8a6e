// Reads the SQL migrations of the project in the working directory, for the build and for the test host.
import { existsSync, readdirSync, readFileSync } from 'node:fs';
import { join, sep } from 'node:path';

/**
 * Returns undefined if the project doesn't use SQL.
 * @returns {{ name: string, sql: string }[] | undefined}
 */
export function readMigrations() {
  const directory = existsSync('package.json') ? JSON.parse(readFileSync('package.json', 'utf8')).raftlet?.migrations : undefined;
  if (directory === undefined) return undefined;
  if (!existsSync(directory)) throw new Error(`package.json names the directory ${directory} for migrations, but it doesn't exist`);
  const paths = readdirSync(directory, { encoding: 'utf8', recursive: true }).map((path) => path.replaceAll(sep, '/'));
  const names = paths.filter((path) => /\.sql$/i.test(path) && !/(^|\/)\./.test(path));
  return names.sort().map((name) => {
    const bytes = readFileSync(join(directory, name));
    const sql = bytes.toString();
    if (!bytes.equals(Buffer.from(sql))) throw new Error(`the migration ${name} must be saved as UTF-8`);
    return { name, sql };
  });
}
