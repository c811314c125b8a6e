CREATE TABLE `users` (`id` integer PRIMARY KEY NOT NULL, `name` text NOT NULL UNIQUE);
--> statement-breakpoint
CREATE TABLE `posts` (`author` integer NOT NULL REFERENCES `users` ON DELETE cascade DEFERRABLE INITIALLY DEFERRED, `tags` text);
--> statement-breakpoint
-- The next file has a connection of its own, or this would hide its table.
CREATE TEMP TABLE `__new_users` (`id`);
INSERT INTO `users` VALUES (1, 'ann');
--> statement-breakpoint
INSERT INTO `posts` VALUES (1, '["first"]');
