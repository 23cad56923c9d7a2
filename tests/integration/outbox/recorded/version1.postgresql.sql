-- The outbox's tables as release 0.6.0 made and filled them. This file never changes: test_recorded_tables.py.
CREATE TABLE public.shadowq_outbox (
    "position" bigint NOT NULL,
    id uuid DEFAULT ((((lpad(to_hex((((1000)::double precision * (EXTRACT(epoch FROM clock_timestamp()))::double precision))::bigint), 12, '0'::text) || '8'::text) || substr(replace((gen_random_uuid())::text, '-'::text, ''::text), 14, 17)) || 'ff'::text))::uuid NOT NULL,
    version smallint DEFAULT 1 NOT NULL,
    destination text NOT NULL,
    body text NOT NULL,
    attributes jsonb DEFAULT '{}'::jsonb NOT NULL,
    group_id text DEFAULT ''::text NOT NULL,
    deduplication_id text DEFAULT ''::text NOT NULL,
    subject text DEFAULT ''::text NOT NULL,
    traceparent text DEFAULT ''::text NOT NULL,
    create_with text DEFAULT ''::text NOT NULL,
    created double precision DEFAULT (EXTRACT(epoch FROM clock_timestamp()))::double precision NOT NULL,
    error text,
    retry_at double precision,
    CONSTRAINT shadowq_outbox_body_size CHECK (((octet_length(body) >= 1) AND (octet_length(body) <= 1048576))),
    CONSTRAINT shadowq_outbox_fifo_has_group CHECK (((group_id <> ''::text) OR (substr(destination, (length(destination) - 4)) <> '.fifo'::text))),
    CONSTRAINT shadowq_outbox_id_like_default CHECK (((id)::text ~~ '________-____-8___-____-__________ff'::text)),
    CONSTRAINT shadowq_outbox_known_version CHECK ((version = 1)),
    CONSTRAINT shadowq_outbox_row_size CHECK ((((((((octet_length(body) + octet_length((attributes)::text)) + octet_length(group_id)) + octet_length(deduplication_id)) + octet_length(subject)) + octet_length(traceparent)) + octet_length(create_with)) <= 3145728)),
    CONSTRAINT shadowq_outbox_valid_destination CHECK (((length(destination) <= 262) AND (destination ~ '^(topic:)?[A-Za-z0-9_-]+([.]fifo)?$'::text))),
    CONSTRAINT shadowq_outbox_valid_types CHECK ((jsonb_typeof(attributes) = 'object'::text))
)
WITH (autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_threshold='10000');
ALTER TABLE public.shadowq_outbox ALTER COLUMN "position" ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME public.shadowq_outbox_position_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE public.shadowq_outbox_streams (
    destination text NOT NULL,
    source bigint NOT NULL,
    "position" bigint DEFAULT 0 NOT NULL,
    stamp bigint NOT NULL,
    batch text,
    batch_stamp bigint,
    tried_at double precision DEFAULT 0 NOT NULL,
    gap bigint DEFAULT 0 NOT NULL,
    gap_at double precision DEFAULT 0 NOT NULL
);
INSERT INTO public.shadowq_outbox ("position", id, version, destination, body, attributes, group_id, deduplication_id, subject, traceparent, create_with, created, error, retry_at) OVERRIDING SYSTEM VALUE VALUES (3, '01a2fb3c-4052-8ab1-805d-dfecfc8f18ff', 1, 'steps.fifo', 'behind the refused row', '{}', 'g', '', '', '', '', 1799511359.572317, NULL, NULL);
INSERT INTO public.shadowq_outbox ("position", id, version, destination, body, attributes, group_id, deduplication_id, subject, traceparent, create_with, created, error, retry_at) OVERRIDING SYSTEM VALUE VALUES (2, '01a2fb3c-4049-8adb-8fc5-ad5f81d603ff', 1, 'steps.fifo', 'xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx', '{}', 'g', '', '', '', '', 1799511359.567774, 'One or more parameters are invalid. Reason: Message must be shorter than 1024 bytes.', 1799511363.451218);
INSERT INTO public.shadowq_outbox ("position", id, version, destination, body, attributes, group_id, deduplication_id, subject, traceparent, create_with, created, error, retry_at) OVERRIDING SYSTEM VALUE VALUES (4, '01a2fb3c-4c2a-8411-807c-824d77f759ff', 1, 'open', 'in an open batch', '{}', '', '', '', '', '', 1799511362.606036, NULL, NULL);
INSERT INTO public.shadowq_outbox ("position", id, version, destination, body, attributes, group_id, deduplication_id, subject, traceparent, create_with, created, error, retry_at) OVERRIDING SYSTEM VALUE VALUES (5, '01a2fb3c-4c62-8e7c-8a95-fc4ca586d7ff', 1, 'plain', 'grüße '' \', '{"text": "ü", "bytes": {"Type": "Binary", "Value": "AP8="}, "number": 0.25}', '', '', '', '', '', 1799511362.660929, NULL, NULL);
INSERT INTO public.shadowq_outbox ("position", id, version, destination, body, attributes, group_id, deduplication_id, subject, traceparent, create_with, created, error, retry_at) OVERRIDING SYSTEM VALUE VALUES (6, '01a2fb3c-4c7d-8689-8755-dbce165e0cff', 1, 'plain', 'delayed', '{"shadowq.delay-seconds": "1.000"}', '', '', '', '', '', 1799511362.688577, NULL, NULL);
INSERT INTO public.shadowq_outbox ("position", id, version, destination, body, attributes, group_id, deduplication_id, subject, traceparent, create_with, created, error, retry_at) OVERRIDING SYSTEM VALUE VALUES (7, '01a2fb3c-4caa-824e-8182-d29e9253fbff', 1, 'keys.fifo', 'once', '{}', 'g', 'key', '', '', '', 1799511362.737274, NULL, NULL);
INSERT INTO public.shadowq_outbox ("position", id, version, destination, body, attributes, group_id, deduplication_id, subject, traceparent, create_with, created, error, retry_at) OVERRIDING SYSTEM VALUE VALUES (8, '01a2fb3c-4cb2-8ef8-8ed3-5975c5d70fff', 1, 'keys.fifo', 'twice', '{}', 'g', 'key', '', '', '', 1799511362.738926, NULL, NULL);
INSERT INTO public.shadowq_outbox ("position", id, version, destination, body, attributes, group_id, deduplication_id, subject, traceparent, create_with, created, error, retry_at) OVERRIDING SYSTEM VALUE VALUES (9, '01a2fb3c-4cce-807b-8258-3931dd8c9dff', 1, 'topic:orders', '{"order":7}', '{}', '', '', 'paid', '', '', 1799511362.773246, NULL, NULL);
INSERT INTO public.shadowq_outbox ("position", id, version, destination, body, attributes, group_id, deduplication_id, subject, traceparent, create_with, created, error, retry_at) OVERRIDING SYSTEM VALUE VALUES (10, '01a2fb3c-4cd6-8686-857a-29c37458bcff', 1, 'tasks', 'a task', '{"shadowq.priority": "4", "shadowq.unique-key": "k"}', '', '', '', '', '', 1799511362.775528, NULL, NULL);
INSERT INTO public.shadowq_outbox ("position", id, version, destination, body, attributes, group_id, deduplication_id, subject, traceparent, create_with, created, error, retry_at) OVERRIDING SYSTEM VALUE VALUES (11, '01a2fb3c-4cec-8c52-8f00-9ef42d646aff', 1, 'declared', 'by SQL', '{}', '', '', '', '', '[["declared", {}]]', 1799511362.795947, NULL, NULL);
INSERT INTO public.shadowq_outbox_streams (destination, source, "position", stamp, batch, batch_stamp, tried_at, gap, gap_at) VALUES ('steps.fifo', 1052858242260981334, 8, 1139400567541710230, NULL, NULL, 1799511361.50286, 0, 0);
INSERT INTO public.shadowq_outbox_streams (destination, source, "position", stamp, batch, batch_stamp, tried_at, gap, gap_at) VALUES ('', 0, 0, 1443683193991157771, NULL, NULL, 1799511362.462422, 0, 0);
INSERT INTO public.shadowq_outbox_streams (destination, source, "position", stamp, batch, batch_stamp, tried_at, gap, gap_at) VALUES ('open', 1560189514905965997, 2, 154119617467156166, '["01a2fb3c-4c2a-8411-807c-824d77f759ff"]', 35862803145061566, 1799511362.637556, 0, 0);
SELECT pg_catalog.setval('public.shadowq_outbox_position_seq', 11, true);
ALTER TABLE ONLY public.shadowq_outbox
    ADD CONSTRAINT shadowq_outbox_id_key UNIQUE (id);
ALTER TABLE ONLY public.shadowq_outbox
    ADD CONSTRAINT shadowq_outbox_pkey PRIMARY KEY ("position");
ALTER TABLE ONLY public.shadowq_outbox_streams
    ADD CONSTRAINT shadowq_outbox_streams_pkey PRIMARY KEY (destination);
CREATE INDEX shadowq_outbox_ready ON public.shadowq_outbox USING btree (destination, "position") WHERE (retry_at IS NULL);
CREATE INDEX shadowq_outbox_refused ON public.shadowq_outbox USING btree (destination, group_id, "position") WHERE ((error IS NOT NULL) OR (retry_at IS NOT NULL));
