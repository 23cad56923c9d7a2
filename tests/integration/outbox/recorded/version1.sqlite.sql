-- The outbox's tables as release 0.6.0 made and filled them. This file never changes: test_recorded_tables.py.
BEGIN TRANSACTION;
CREATE TABLE shadowq_outbox (
    position integer PRIMARY KEY AUTOINCREMENT,
    id text NOT NULL UNIQUE DEFAULT (lower(printf('%08x-%04x', CAST(1000 * ((julianday('now') - 2440587.5) * 86400) AS bigint) >> 16, CAST(1000 * ((julianday('now') - 2440587.5) * 86400) AS bigint) & 65535) || '-8' || substr(hex(randomblob(6)), 1, 3) || '-8' || substr(hex(randomblob(6)), 1, 3) || '-' || substr(hex(randomblob(6)), 1, 10)) || 'ff'),
    version smallint NOT NULL DEFAULT 1,
    destination text NOT NULL,
    body text NOT NULL,
    attributes text NOT NULL DEFAULT '{}',
    group_id text NOT NULL DEFAULT '',
    deduplication_id text NOT NULL DEFAULT '',
    subject text NOT NULL DEFAULT '',
    traceparent text NOT NULL DEFAULT '',
    create_with text NOT NULL DEFAULT '',
    created float8 NOT NULL DEFAULT (((julianday('now') - 2440587.5) * 86400)),
    error text,
    retry_at float8,
    CONSTRAINT shadowq_outbox_known_version CHECK (version = 1),
    CONSTRAINT shadowq_outbox_id_like_default CHECK (id GLOB '[0-9a-f][0-9a-f][0-9a-f][0-9a-f][0-9a-f][0-9a-f][0-9a-f][0-9a-f]-????-8???-[89ab]???-??????????ff'),
    CONSTRAINT shadowq_outbox_valid_destination CHECK (length(destination) BETWEEN 1 AND 262 AND destination NOT GLOB '*[^A-Za-z0-9_.:-]*'),
    CONSTRAINT shadowq_outbox_fifo_has_group
        CHECK (group_id <> '' OR substr(destination, length(destination) - 4) <> '.fifo'),
    CONSTRAINT shadowq_outbox_valid_types CHECK (typeof(body) = 'text' AND typeof(group_id) = 'text' AND typeof(deduplication_id) = 'text' AND typeof(subject) = 'text' AND typeof(traceparent) = 'text' AND typeof(create_with) = 'text' AND json_type(attributes) = 'object'),
    CONSTRAINT shadowq_outbox_body_size CHECK (length(CAST(body AS blob)) BETWEEN 1 AND 1048576),
    CONSTRAINT shadowq_outbox_row_size CHECK (length(CAST(body AS blob)) + length(CAST(attributes AS blob)) + length(CAST(group_id AS blob)) + length(CAST(deduplication_id AS blob)) + length(CAST(subject AS blob)) + length(CAST(traceparent AS blob)) + length(CAST(create_with AS blob)) <= 3145728)
);
INSERT INTO "shadowq_outbox" VALUES(2,'01a2fb3c-2501-8ae5-832a-3b92713bbbff',1,'steps.fifo','xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx','{}','g','','','','',1799511352.5780022,'One or more parameters are invalid. Reason: Message must be shorter than 1024 bytes.',1799511358.567992);
INSERT INTO "shadowq_outbox" VALUES(3,'01a2fb3c-2502-81a3-8a1d-ddee4512bcff',1,'steps.fifo','behind the refused row','{}','g','','','','',1799511352.5780022,NULL,NULL);
INSERT INTO "shadowq_outbox" VALUES(4,'01a2fb3c-30cf-82f7-8b86-d2ce483e3cff',1,'open','in an open batch','{}','','','','','',1799511355.5999935,NULL,NULL);
INSERT INTO "shadowq_outbox" VALUES(5,'01a2fb3c-30f5-850f-8dd4-b06424b22cff',1,'plain','grüße '' \','{"text": "ü", "number": 0.25, "bytes": {"Type": "Binary", "Value": "AP8="}}','','','','','',1799511355.6380138,NULL,NULL);
INSERT INTO "shadowq_outbox" VALUES(6,'01a2fb3c-3101-8b4c-869f-dc8f5d90abff',1,'plain','delayed','{"shadowq.delay-seconds": "1.000"}','','','','','',1799511355.6489973,NULL,NULL);
INSERT INTO "shadowq_outbox" VALUES(7,'01a2fb3c-310c-8fe7-8230-a2fcbc79b6ff',1,'keys.fifo','once','{}','g','key','','','',1799511355.6609869,NULL,NULL);
INSERT INTO "shadowq_outbox" VALUES(8,'01a2fb3c-310d-8953-84b1-00d2127b47ff',1,'keys.fifo','twice','{}','g','key','','','',1799511355.6609869,NULL,NULL);
INSERT INTO "shadowq_outbox" VALUES(9,'01a2fb3c-3115-8b8e-88f1-75d064e0d0ff',1,'topic:orders','{"order":7}','{}','','','paid','','',1799511355.6689932,NULL,NULL);
INSERT INTO "shadowq_outbox" VALUES(10,'01a2fb3c-32c2-85ec-8150-80ac8a9990ff',1,'tasks','a task','{"shadowq.priority": "4", "shadowq.unique-key": "k"}','','','','','',1799511356.1010168,NULL,NULL);
INSERT INTO "shadowq_outbox" VALUES(11,'01a2fb3c-32ca-8369-8197-8fc9e4f06dff',1,'declared','by SQL','{}','','','','','[["declared", {}]]',1799511356.1060057,NULL,NULL);
CREATE TABLE shadowq_outbox_streams (
    destination text PRIMARY KEY,
    source bigint NOT NULL,
    position bigint NOT NULL DEFAULT 0,
    stamp bigint NOT NULL,
    batch text,
    batch_stamp bigint,
    tried_at float8 NOT NULL DEFAULT 0,
    gap bigint NOT NULL DEFAULT 0,
    gap_at float8 NOT NULL DEFAULT 0
);
INSERT INTO "shadowq_outbox_streams" VALUES('',24464169169339756,0,211576408195846276,NULL,NULL,0.0,0,0.0);
INSERT INTO "shadowq_outbox_streams" VALUES('open',1973046305807208746,2,1542804712692126552,'["01a2fb3c-30cf-82f7-8b86-d2ce483e3cff"]',1859283691571213496,1799511355.6100116,0,0.0);
INSERT INTO "shadowq_outbox_streams" VALUES('steps.fifo',528952447261766146,8,1835473064795218313,NULL,NULL,1799511355.5639849,0,0.0);
CREATE INDEX shadowq_outbox_ready ON shadowq_outbox (destination, position) WHERE retry_at IS NULL;
CREATE INDEX shadowq_outbox_refused ON shadowq_outbox (destination, group_id, position) WHERE error IS NOT NULL OR retry_at IS NOT NULL;
DELETE FROM "sqlite_sequence";
INSERT INTO "sqlite_sequence" VALUES('shadowq_outbox',11);
COMMIT;
