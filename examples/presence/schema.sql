CREATE TABLE tasks (
    -- A page chooses the ID of a new task, so that it can show the row before Postgres has it.
    id text PRIMARY KEY DEFAULT gen_random_uuid(),
    title text NOT NULL UNIQUE CHECK (length(title) BETWEEN 1 AND 80),
    done boolean NOT NULL DEFAULT false,
    created_at timestamptz NOT NULL DEFAULT now()
);

INSERT INTO tasks (id, title) VALUES
    ('1', 'Write the release notes'),
    ('2', 'Answer the support questions'),
    ('3', 'Find out why the build is slow'),
    ('4', 'Plan the next week');
