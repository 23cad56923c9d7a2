-- The view "jobs": see jobs.py. An empty line ends a statement.
-- The first fields of a MessagePack array of up to 15, as text. It knows nil, integers and strings.
CREATE FUNCTION shadowq.fields(packed bytea, wanted integer) RETURNS text[]
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
DECLARE
    fields text[] := '{}';
    place integer := 1;
    tag integer;
    width integer;
    number bigint;
BEGIN
    FOR field IN 1..wanted LOOP
        tag := get_byte(packed, place);
        width := CASE
            WHEN tag IN (204, 208, 217) THEN 1 WHEN tag IN (205, 209, 218) THEN 2
            WHEN tag IN (206, 210, 219) THEN 4 WHEN tag IN (207, 211) THEN 8 ELSE 0
        END;
        number := CASE
            WHEN tag < 128 THEN tag WHEN tag >= 224 THEN tag - 256 WHEN tag BETWEEN 160 AND 191 THEN tag - 160
            WHEN tag BETWEEN 208 AND 211 THEN -(get_byte(packed, place + 1) >> 7) WHEN width > 0 THEN 0
        END;
        FOR byte IN 1..width LOOP
            number := (number << 8) | get_byte(packed, place + byte);
        END LOOP;
        place := place + 1 + width;
        IF tag BETWEEN 160 AND 191 OR tag BETWEEN 217 AND 219 THEN
            fields[field] := convert_from(substr(packed, place + 1, number::integer), 'UTF8');
            place := place + number;
        ELSE
            fields[field] := number;
        END IF;
    END LOOP;
    RETURN fields;
END $$;

-- As message_id in shadowq/protocol/ids.py.
CREATE FUNCTION shadowq.message_id(session bigint, counter bigint, place bigint) RETURNS uuid
LANGUAGE sql IMMUTABLE PARALLEL SAFE AS $$
    SELECT (
        lpad(to_hex(((session >> 12) << 16) | 32768 | (session & 4095)), 16, '0')
        || to_hex((1::bigint << 63) | (counter << 7) | place)
    )::uuid
$$;

-- Kind 5 is a MessageRow, kind 6 a Content. Contents are read only if a query asks for them.
CREATE VIEW shadowq.jobs AS
SELECT
    header.queue,
    shadowq.message_id(field[1]::bigint, field[2]::bigint, field[3]::bigint) AS message_id,
    CASE
        WHEN field[10]::bigint <= clock.now_ms THEN 'visible' WHEN field[7] = '0' THEN 'delayed' ELSE 'in flight'
    END AS state,
    (SELECT (shadowq.fields(content.value, 1))[1] FROM shadowq.rows content
        WHERE content.space = message.space AND content.kind = 6 AND content.key = message.key) AS body,
    nullif(field[5], '') AS group_id,
    field[7]::integer AS receive_count,
    to_timestamp((field[4]::bigint + header.unix_offset_ms) / 1000.0) AS sent_at,
    to_timestamp((nullif(field[8]::bigint, 0) + header.unix_offset_ms) / 1000.0) AS first_received_at,
    to_timestamp((greatest(field[10]::bigint, field[4]::bigint) + header.unix_offset_ms) / 1000.0) AS visible_at,
    nullif(field[6], '') AS dead_letter_source,
    shard.shard,
    message.key,
    to_timestamp((header.now_ms + header.unix_offset_ms) / 1000.0) AS as_of
FROM shadowq.shards shard
JOIN shadowq.headers header ON header.space = shard.space
JOIN shadowq.rows message ON message.space = shard.space AND message.kind = 5 AND message.key >= header.purged_below
CROSS JOIN LATERAL shadowq.fields(message.value, 10) AS field
CROSS JOIN LATERAL (SELECT (extract(epoch FROM now()) * 1000)::bigint - header.unix_offset_ms AS now_ms) clock
WHERE field[4]::bigint + header.retention_ms > clock.now_ms;
