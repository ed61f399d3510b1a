CREATE TABLE tasks (
    -- A page chooses the ID of a new task, so that it can show the row before Postgres has it.
    id text PRIMARY KEY DEFAULT gen_random_uuid(),
    org_id text NOT NULL DEFAULT 'acme',
    title text NOT NULL CHECK (length(title) BETWEEN 1 AND 80),
    done boolean NOT NULL DEFAULT false,
    created_at timestamptz NOT NULL DEFAULT now(),
    UNIQUE (org_id, title)
);

INSERT INTO tasks (id, org_id, title) VALUES
    ('1', 'acme', 'Write the release notes'),
    ('2', 'acme', 'Answer the support questions'),
    ('3', 'acme', 'Find out why the build is slow'),
    ('4', 'acme', 'Plan the next week'),
    ('5', 'globex', 'Order new laptops'),
    ('6', 'globex', 'Prepare the audit');
