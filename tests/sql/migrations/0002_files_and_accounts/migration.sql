-- Newer versions of drizzle-kit write a directory for each migration.
CREATE TABLE `files` (`bytes` blob, `json` blob, `big` blob);
CREATE TABLE `accounts` (`name` text PRIMARY KEY, `visits` integer, `token` text DEFAULT (hex(randomblob(16))));
