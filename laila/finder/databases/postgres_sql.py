"""What the lab installs in each PostgreSQL database, and the statements that undo rows.

Everything is in `information_schema`, the one writable schema that cleaners, migration tools and dumps all leave alone.
The trigger draws from no sequence, which would change `lastval()`, and reads no table, which could fail a serializable
transaction. The position in the write-ahead log orders the entries.
"""
# ruff: noqa: S608  # names and values are quoted

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from laila.finder.databases.gaps import MAX_BYTES, MAX_ROWS, TOO_MANY
from laila.finder.databases.net_effect import Image, Repair, batches
from laila.finder.databases.quoting import quote_name, quote_text

LAB = "information_schema.laila_lab"
GATE = 1818323308
"""The class of the advisory lock that the lab keeps for the duration of a hold."""
CLAIM = 1818323309
"""The class of the advisory lock that selects one writer, which then waits for the `GATE` lock."""
HOLD_NUMBERS = 1 << 20
"""The range of hold numbers. The hold's sequence stores the hash of a table's name times this, plus that number."""

_FORMATS = (
    "SET search_path = pg_catalog, pg_temp",
    "SET extra_float_digits = 3",
    "SET DateStyle = 'ISO, YMD'",
    "SET IntervalStyle = iso_8601",
    "SET TimeZone = 'UTC'",
    "SET bytea_output = hex",
    "SET lc_monetary = 'C'",
)
SESSION = f"""{";".join(_FORMATS)}; RESET search_path; SET synchronous_commit = off; SET lock_timeout = '2s';
SET statement_timeout = '60s'; SET session_replication_role = replica; SET laila_lab.undoing = on;
SET default_transaction_isolation = 'read committed'; SET default_transaction_read_only = off;
SET standard_conforming_strings = on; SET jit = off"""

_LOG = f"""
CREATE TABLE {LAB}_log (
    writer bigint DEFAULT txid_current(), lsn pg_lsn DEFAULT pg_current_wal_insert_lsn(),
    written timestamptz DEFAULT clock_timestamp(), origin text DEFAULT current_database(),
    relation oid, old_text text, old_json text, new_text text, new_json text, gap text);
ALTER TABLE {LAB}_log REPLICA IDENTITY FULL;
CREATE SEQUENCE {LAB}_hold MINVALUE -9223372036854775808;

CREATE FUNCTION {LAB}_record() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
{" ".join(_FORMATS)} SET lock_timeout = 0 AS $$
DECLARE
    hold bigint := pg_sequence_last_value('{LAB}_hold');
    number int := hold & {HOLD_NUMBERS - 1};
    before text; after text; problem text;
BEGIN
    -- A trigger with another table's number was restored from a dump, beside the table's own trigger.
    IF current_setting('laila_lab.undoing', true) = 'on' OR TG_ARGV[0]::oid <> TG_RELID THEN RETURN NULL; END IF;
    IF TG_OP = 'TRUNCATE' THEN
        PERFORM {LAB}_truncate(TG_RELID, TG_TABLE_NAME);
    ELSE
        BEGIN
            before := to_json(OLD); after := to_json(NEW);
        EXCEPTION WHEN OTHERS THEN
            problem := format('a row of %s could not be read', TG_TABLE_NAME);
        END;
        INSERT INTO {LAB}_log (relation, old_text, old_json, new_text, new_json, gap)
        VALUES (TG_RELID, OLD::text, before, NEW::text, after, problem);
    END IF;
    IF number > 0 THEN
        IF hold - number = (SELECT hashtext(relname::text)::bigint * {HOLD_NUMBERS} FROM pg_class
                            WHERE oid = coalesce(pg_partition_root(TG_RELID)::oid, TG_RELID)) THEN
            IF pg_try_advisory_xact_lock({CLAIM}, number) THEN
                PERFORM pg_advisory_xact_lock_shared({GATE}, number);
            END IF;
        END IF;
    END IF;
    RETURN NULL;
END $$;

CREATE FUNCTION {LAB}_truncate(target regclass, label text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF pg_relation_size(target) = 0 THEN RETURN; END IF;
    -- An older snapshot does not show all the rows that are removed.
    IF current_setting('transaction_isolation') <> 'read committed' OR pg_relation_size(target) > {MAX_BYTES} THEN
        RAISE EXCEPTION 'unreadable';
    END IF;
    EXECUTE format('INSERT INTO {LAB}_log (relation, old_text, old_json)
                    SELECT $1, ROW(t.*)::text, to_json(t.*) FROM ONLY %s t', target) USING target;
EXCEPTION WHEN OTHERS THEN
    INSERT INTO {LAB}_log (gap) VALUES (label || ' was truncated');
END $$;
"""

_INSTRUMENTATION = f"""
CREATE VIEW {LAB}_tables AS
SELECT c.oid, c.relname, (SELECT count(*) = 2 FROM pg_trigger WHERE tgrelid = c.oid AND tgenabled = 'A'
    AND tgname::text IN ('!laila_lab_row_' || c.oid, '!laila_lab_truncate_' || c.oid)) AS watched
FROM pg_class c WHERE relkind = 'r' AND relpersistence <> 't'
AND relnamespace NOT IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace);

-- As a replica, the session fires none of the application's event triggers.
CREATE FUNCTION {LAB}_instrument(targets oid[]) RETURNS void LANGUAGE plpgsql STRICT
SET session_replication_role = replica AS $$
DECLARE
    target regclass; on_row name; on_truncate name; action text;
BEGIN
    FOREACH target IN ARRAY targets LOOP
        -- Triggers fire in the order of their names.
        on_row := '!laila_lab_row_' || target::oid;
        on_truncate := '!laila_lab_truncate_' || target::oid;
        action := format('EXECUTE FUNCTION {LAB}_record(%L)', target::oid);
        BEGIN
            EXECUTE format('LOCK ONLY %s IN SHARE ROW EXCLUSIVE MODE NOWAIT', target);
            IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = target AND tgname = on_row) THEN
                EXECUTE format('CREATE TRIGGER %I AFTER INSERT OR UPDATE OR DELETE ON %s FOR EACH ROW %s',
                               on_row, target, action);
                INSERT INTO {LAB}_log (gap) SELECT relname || ' had rows before the lab watched it'
                FROM pg_class WHERE oid = target AND pg_relation_size(target) > 0;
            END IF;
            IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = target AND tgname = on_truncate) THEN
                EXECUTE format('CREATE TRIGGER %I BEFORE TRUNCATE ON %s %s', on_truncate, target, action);
            END IF;
            EXECUTE format('ALTER TABLE %s ENABLE ALWAYS TRIGGER %I, ENABLE ALWAYS TRIGGER %I',
                           target, on_row, on_truncate);
        EXCEPTION WHEN OTHERS THEN
            NULL;  -- the view still lists the table as unwatched, which the lab reports
        END;
    END LOOP;
END $$;

CREATE FUNCTION {LAB}_follow() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER {_FORMATS[0]} AS $$
BEGIN
    IF TG_EVENT = 'sql_drop' THEN
        INSERT INTO {LAB}_log (gap) SELECT object_name || ' was dropped'
        FROM pg_event_trigger_dropped_objects() WHERE object_type = 'table' AND NOT is_temporary;
    ELSIF TG_EVENT = 'table_rewrite' THEN
        INSERT INTO {LAB}_log (gap) SELECT relname || ' was altered' FROM {LAB}_tables
        WHERE oid = pg_event_trigger_table_rewrite_oid() AND pg_relation_size(oid) > 0;
    ELSE
        PERFORM {LAB}_instrument(array_agg(oid)) FROM {LAB}_tables
        WHERE oid = ANY (ARRAY(
            SELECT objid FROM pg_event_trigger_ddl_commands() WHERE object_type = 'table' AND NOT in_extension
        )) AND NOT watched;
    END IF;
EXCEPTION WHEN OTHERS THEN
    NULL;  -- a migration must not fail because of the lab
END $$;
CREATE EVENT TRIGGER laila_lab_create ON ddl_command_end EXECUTE FUNCTION {LAB}_follow();
CREATE EVENT TRIGGER laila_lab_drop ON sql_drop EXECUTE FUNCTION {LAB}_follow();
CREATE EVENT TRIGGER laila_lab_rewrite ON table_rewrite EXECUTE FUNCTION {LAB}_follow();
"""

_READING = f"""
CREATE FUNCTION {LAB}_describe(target oid) RETURNS json LANGUAGE plpgsql STABLE STRICT
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN (SELECT json_build_object(
        'schema', (SELECT nspname FROM pg_namespace WHERE oid = relnamespace), 'name', relname,
        'sql', target::regclass::text,
        'key', ARRAY(SELECT (SELECT attname FROM pg_attribute WHERE attrelid = target AND attnum = number)
                     FROM pg_constraint, unnest(conkey) number WHERE conrelid = target AND contype = 'p'),
        'binary', ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = target AND atttypid = 'bytea'::regtype),
        'writable', ARRAY(SELECT attname FROM pg_attribute
                          WHERE attrelid = target AND attnum > 0 AND NOT attisdropped AND attgenerated = ''))
    FROM pg_class WHERE oid = (SELECT coalesce(pg_partition_root(target)::oid, target)));
END $$;

-- The previous reading's snapshot tells which entries the lab has, even if a crash has undone their deletion. The time
-- is needed because transaction ids can be used again after a crash. Entries of another origin came with a template.
CREATE FUNCTION {LAB}_read(seen txid_snapshot, latest timestamptz) RETURNS json LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    DELETE FROM {LAB}_log
    WHERE (txid_visible_in_snapshot(writer, seen) AND written <= latest) OR origin <> current_database();
    RETURN (SELECT json_build_object(
        'snapshot', txid_current_snapshot()::text, 'latest', greatest(latest, max(written)), 'count', count(*),
        'tables', (SELECT json_object_agg(relation, {LAB}_describe(relation))
                   FROM (SELECT DISTINCT relation FROM {LAB}_log WHERE gap IS NULL) relations),
        'entries', CASE WHEN count(*) > {MAX_ROWS}
            OR sum(coalesce(octet_length(old_json), 0) + coalesce(octet_length(new_json), 0)) > {MAX_BYTES // 2}
        THEN '[["{TOO_MANY}"]]'::json
        ELSE (SELECT json_agg(json_build_array(
            gap, relation, extract(epoch FROM written), old_text, old_json, new_text, new_json) ORDER BY lsn)
            FROM {LAB}_log) END)
    FROM {LAB}_log);
END $$;
"""

INSTALL = f"""DO $install$ BEGIN IF to_regclass('{LAB}_log') IS NULL THEN
{_LOG}{_INSTRUMENTATION}{_READING} END IF; END $install$"""
WATCH = f"""SELECT {LAB}_instrument(array_agg(oid)) FROM {LAB}_tables WHERE NOT watched;
SELECT relname, watched FROM {LAB}_tables"""

_KEYS_PER_STATEMENT = 50
_FIELD = re.compile(r'[(,](?:"((?:[^"]+|"")*+)"|([^,)]*))')


def record_fields(record: str) -> tuple[str | None, ...]:
    """Split the text of a row, such as `(1,"a b",)`, into its fields."""
    return tuple(
        (match[2] or None) if match[1] is None else match[1].replace('""', '"').replace("\\\\", "\\")
        for match in _FIELD.finditer(record)
    )


def undo_statements(table: Mapping[str, Any], planned: Sequence[Repair]) -> Iterator[str]:
    """Yield the statements for a table as `laila_lab_describe` gives it. Deleting first frees all unique values."""
    name = table["sql"]
    columns = table["writable"]
    removed = [repair.remove for repair in planned if repair.remove]
    for key in {image.key for image in removed if image.key}:
        rows_by_key = [f"({_values(image, key)})" for image in removed if image.key == key]
        # The planner expands a list of composite keys into conditions, at a cost that grows with its square.
        size = _KEYS_PER_STATEMENT if len(key) > 1 else len(rows_by_key)
        for start in range(0, len(rows_by_key), size):
            yield f"DELETE FROM ONLY {name} WHERE ({_names(key)}) IN ({','.join(rows_by_key[start : start + size])})"
    for image in removed:
        if not image.key:  # compared as text, because json and some other types have no equality
            known = [column for column in columns if column in image.columns]
            condition = f"ROW({_names(known)})::text = ROW({_values(image, known)})::text"
            yield f"DELETE FROM ONLY {name} WHERE ctid = (SELECT ctid FROM ONLY {name} WHERE {condition} LIMIT 1)"
    for rows in batches(
        [f"({_values(repair.restore, columns)})" for repair in planned if repair.restore], ","
    ):
        yield f"INSERT INTO {name} ({_names(columns)}) OVERRIDING SYSTEM VALUE VALUES {rows}"
    for column in next((repair.restore.key for repair in planned if repair.restore), ()):
        fields = [repair.restore.by_column[column] or "" for repair in planned if repair.restore]
        if column in columns and all(
            field.isascii() and field.isdigit() and len(field) < 19 for field in fields
        ):
            # TRUNCATE … RESTART IDENTITY has left the sequence behind the restored rows.
            sequence = f"pg_get_serial_sequence({quote_text(name)}, {quote_text(column)})"
            last = max(map(int, fields))
            yield f"SELECT setval({sequence}, {last}) WHERE coalesce(pg_sequence_last_value({sequence}), 0) < {last}"


def _names(columns: Iterable[str]) -> str:
    return ",".join(map(quote_name, columns))


def _values(image: Image, columns: Iterable[str]) -> str:
    fields = image.by_column
    return ",".join(quote_text(fields[column]) if column in fields else "DEFAULT" for column in columns)
