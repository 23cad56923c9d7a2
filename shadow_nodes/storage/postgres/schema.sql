-- The tables of a node's store. tables.py has their model. An empty line ends a statement.
CREATE SCHEMA shadowq;

-- One row. Every later format keeps the column "format".
CREATE TABLE shadowq.store (
    format integer PRIMARY KEY,
    cluster text NOT NULL,
    node text NOT NULL,
    phase text NOT NULL,
    start_id text NOT NULL,
    writes bigint NOT NULL,
    timeline text NOT NULL,
    identity bytea NOT NULL,
    next_space bigint NOT NULL DEFAULT 1,
    shards_sum bigint NOT NULL DEFAULT 0,
    size_bytes bigint NOT NULL DEFAULT 0,
    damage text NOT NULL DEFAULT ''
);

CREATE TABLE shadowq.shards (
    shard text PRIMARY KEY,
    space bigint NOT NULL,
    record bytea NOT NULL
);

CREATE TABLE shadowq.kinds (
    space bigint,
    kind integer,
    row_count bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (space, kind)
);

CREATE TABLE shadowq.log (
    space bigint,
    key bigint,
    crc bigint NOT NULL,
    kind integer,
    value bytea NOT NULL,
    PRIMARY KEY (space, kind, key)
);

CREATE TABLE shadowq.rows (
    space bigint,
    key bigint,
    crc bigint NOT NULL,
    kind integer,
    value bytea NOT NULL,
    PRIMARY KEY (space, kind, key)
);

-- What the view "jobs" needs of a shard's header. The node never reads it.
CREATE TABLE shadowq.headers (
    space bigint PRIMARY KEY,
    queue text,
    purged_below bigint NOT NULL,
    unix_offset_ms bigint NOT NULL,
    now_ms bigint NOT NULL,
    retention_ms bigint NOT NULL,
    passed_first bigint NOT NULL,
    rest_first bigint NOT NULL
);
