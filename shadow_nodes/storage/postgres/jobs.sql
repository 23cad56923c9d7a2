-- The view "jobs": see jobs.py. An empty line ends a statement.
-- MessagePack as JSON. It knows what messages have: arrays, integers, strings and nil. Bytes become null.
CREATE FUNCTION shadowq.unpack(stored bytea) RETURNS jsonb
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
DECLARE
    packed bytea := stored || ''::bytea;  -- in memory: a large value would be fetched again for each byte
    place integer := 0;
    tag integer;
    width integer;
    number bigint;  -- a value, or a length
    part text;
    parts text[] := '{}';
    depth integer := 0;
    missing bigint[] := '{}';  -- how many items each open array still lacks
BEGIN
    LOOP
        tag := get_byte(packed, place);
        width := CASE
            WHEN tag < 196 THEN 0
            WHEN tag IN (196, 204, 208, 217) THEN 1 WHEN tag IN (197, 205, 209, 218, 220) THEN 2
            WHEN tag IN (198, 206, 210, 219, 221) THEN 4 WHEN tag IN (207, 211) THEN 8 ELSE 0
        END;
        number := CASE
            WHEN tag < 128 THEN tag WHEN tag < 160 THEN tag & 15 WHEN tag < 192 THEN tag & 31
            WHEN tag >= 224 THEN tag - 256
            WHEN tag BETWEEN 208 AND 211 THEN -(get_byte(packed, place + 1) >> 7) ELSE 0
        END;
        FOR byte IN 1..width LOOP
            number := (number << 8) | get_byte(packed, place + byte);
        END LOOP;
        place := place + 1 + width;
        IF tag < 128 OR tag >= 224 OR tag BETWEEN 204 AND 211 THEN
            part := number;
        ELSIF tag BETWEEN 160 AND 191 OR tag BETWEEN 217 AND 219 THEN
            part := to_json(convert_from(substr(packed, place + 1, number::integer), 'UTF8'));
            place := place + number;
        ELSIF tag IN (192, 196, 197, 198) THEN
            part := 'null';
            place := place + number;
        ELSIF tag = 144 THEN
            part := '[]';
        ELSIF tag BETWEEN 145 AND 159 OR tag IN (220, 221) THEN
            depth := depth + 1;
            missing[depth] := number;
            parts := array_append(parts, '[');
            CONTINUE;
        ELSE
            RAISE 'shadowq.unpack does not know the MessagePack type %', tag;
        END IF;
        WHILE missing[depth] = 1 LOOP
            part := part || ']';
            depth := depth - 1;
        END LOOP;
        IF depth = 0 THEN
            RETURN array_to_string(parts, '') || part;
        END IF;
        missing[depth] := missing[depth] - 1;
        parts := array_append(parts, part || ',');
    END LOOP;
END $$;

-- As message_id in shadowq/protocol/ids.py.
CREATE FUNCTION shadowq.message_id(session bigint, counter bigint, place bigint) RETURNS uuid
LANGUAGE sql IMMUTABLE PARALLEL SAFE AS $$
    SELECT (
        lpad(to_hex(((session >> 12) << 16) | 32768 | (session & 4095)), 16, '0')
        || to_hex((1::bigint << 63) | (counter << 7) | place)
    )::uuid
$$;

-- Kinds and fields are those of core/machine/checkpoints/rows.py. Contents are read only if a query asks for them.
CREATE VIEW shadowq.jobs AS
SELECT
    header.queue,
    shadowq.message_id((fields->>0)::bigint, (fields->>1)::bigint, (fields->>2)::bigint) AS message_id,
    CASE
        WHEN phase = 2 THEN 'blocked' WHEN until_ms <= clock_ms THEN 'visible'
        WHEN receive_count = 0 OR phase = 1 THEN 'delayed' ELSE 'in flight'
    END AS state,
    (SELECT shadowq.unpack(value)->>0 FROM shadowq.rows
        WHERE space = header.space AND kind = 6 AND key = message.key) AS body,
    nullif(fields->>4, '') AS group_id,
    receive_count,
    to_timestamp((sent_ms + unix_offset_ms) / 1000.0) AS sent_at,
    to_timestamp((nullif(first_ms, 0) + unix_offset_ms) / 1000.0) AS first_received_at,
    to_timestamp((greatest(until_ms, sent_ms) + unix_offset_ms) / 1000.0) AS visible_at,
    nullif(fields->>5, '') AS dead_letter_source,
    shard.shard,
    message.key,
    to_timestamp((header.now_ms + unix_offset_ms) / 1000.0) AS as_of
FROM shadowq.shards shard
JOIN shadowq.headers header USING (space)
CROSS JOIN LATERAL (
    -- the window: a row for each message
    SELECT key, fields FROM shadowq.rows, shadowq.unpack(value) AS fields
    WHERE space = header.space AND kind = 5 AND key >= header.purged_below
    UNION ALL
    -- the tail: two lists in pages of 256
    SELECT (item->>0)::bigint, item->1
    FROM (VALUES (10, header.passed_first), (9, header.rest_first)) list (kind, first)
    JOIN shadowq.rows page ON page.space = header.space AND page.kind = list.kind AND page.key >= list.first / 256
    CROSS JOIN jsonb_array_elements(shadowq.unpack(page.value)) WITH ORDINALITY AS items (item, place)
    WHERE page.key * 256 + place > list.first
    UNION ALL
    -- tasks: the leaves of a tree (task_index.py). Each is given the fields of a message's row, then phase and since_ms
    SELECT
        (task->>0)::bigint,
        jsonb_build_array(
            task->2, task->3, task->4, task->5, task->6, task->7, task->8->0, task->8->1, task->8->2,
            greatest(task->8->3, task->14), task->9, task->10, task->11, task->13
        )
    FROM shadowq.rows, jsonb_array_elements(shadowq.unpack(value)->1) AS task
    WHERE space = header.space AND kind = 11 AND (task->>0)::bigint >= header.purged_below
) message
CROSS JOIN LATERAL (
    SELECT
        (fields->>3)::bigint AS sent_ms,
        (fields->>6)::integer AS receive_count,
        (fields->>7)::bigint AS first_ms,
        (fields->>9)::bigint AS until_ms,
        (fields->>12)::integer AS phase,
        (extract(epoch FROM now()) * 1000)::bigint - unix_offset_ms AS clock_ms
) named
WHERE coalesce((fields->>13)::bigint, sent_ms) + header.retention_ms > clock_ms;
