-- All web servers count wrong passwords together, per account name and client address.

CREATE TABLE login_failures (
    -- The digest of the name and the address. People type passwords as names.
    key bytea PRIMARY KEY,
    failures integer NOT NULL,
    expires_at timestamptz NOT NULL
);
CREATE INDEX login_failures_expiry ON login_failures (expires_at);

-- The login link looks up the shop's present owner.
CREATE INDEX IF NOT EXISTS accounts_owners ON accounts (id) WHERE 'owner' = ANY(roles);
