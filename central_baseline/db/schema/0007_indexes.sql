-- These indexes keep the cost of a request independent of other customers' data. In an
-- existing shop, migrations.py builds them beforehand without blocking requests.

-- The index orders_by_status also covers the final statuses, and works for a prepared
-- statement whose plan does not depend on the status.
DROP INDEX orders_to_do;
CREATE INDEX IF NOT EXISTS orders_by_status ON orders (status, id);

-- Changing a password or closing an account ends all sessions of that account.
CREATE INDEX IF NOT EXISTS sessions_of_account ON sessions (account_id);
