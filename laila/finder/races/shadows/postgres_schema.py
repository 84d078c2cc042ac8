"""The queries that turn PostgreSQL's catalogs into the statements for an equal schema, from version 13 on.

`CREATE DATABASE … TEMPLATE` is refused while a test is connected, and neither it nor pg_dump sees a table that the test
has not committed. Foreign tables and extensions that call other servers are left out on purpose. So are row security
policies, because a snapshot has only the rows that they let the test see.
"""

_OWN = """
WITH foreign_object AS (SELECT objid FROM pg_depend WHERE deptype = 'e'),
namespace AS (SELECT oid, nspname FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname <> 'information_schema'),
relation AS (
    SELECT *, oid::regclass::text AS name FROM pg_class
    WHERE relnamespace IN (SELECT oid FROM namespace) AND oid NOT IN (TABLE foreign_object) AND relkind <> 'f'
),
type AS (
    SELECT *, oid::regtype::text AS name FROM pg_type
    WHERE typnamespace IN (SELECT oid FROM namespace) AND oid NOT IN (TABLE foreign_object)
),
routine AS (
    SELECT * FROM pg_proc WHERE oid >= 16384 AND pronamespace IN (SELECT oid FROM namespace)
    AND oid NOT IN (TABLE foreign_object) AND prokind IN ('f', 'p')
),
trigger AS (
    SELECT t.*, name FROM pg_trigger t JOIN relation r ON r.oid = tgrelid
    WHERE NOT tgisinternal AND tgparentid = 0 AND tgenabled IN ('O', 'A') AND tgfoid::regproc::text !~ 'laila_lab'
)
"""
_COLUMNS = """(
    SELECT string_agg(concat_ws(' ', quote_ident(attname), format_type(atttypid, atttypmod),
        'COLLATE ' || nullif(attcollation, 0)::regcollation::text,
        CASE WHEN attidentity <> '' THEN format('GENERATED %s AS IDENTITY (SEQUENCE NAME %s)',
                CASE attidentity WHEN 'a' THEN 'ALWAYS' ELSE 'BY DEFAULT' END, pg_get_serial_sequence(r.name, attname))
            WHEN attgenerated <> '' THEN format('GENERATED ALWAYS AS (%s) STORED', pg_get_expr(adbin, adrelid))
            ELSE 'DEFAULT ' || pg_get_expr(adbin, adrelid) END,
        CASE WHEN attnotnull THEN 'NOT NULL' END), ', ' ORDER BY attnum)
    FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    WHERE attrelid = r.oid AND attnum > 0 AND NOT attisdropped
)"""
_PARENTS = "(SELECT string_agg(inhparent::regclass::text, ', ') FROM pg_inherits WHERE inhrelid = r.oid)"
_DEFINITIONS = (
    "format('CREATE SCHEMA IF NOT EXISTS %I', nspname) FROM namespace",
    """format('CREATE EXTENSION IF NOT EXISTS %I SCHEMA %s', extname, extnamespace::regnamespace) FROM pg_extension
    WHERE extname !~ '^(plpgsql|dblink|http|pg_net|pg_cron|pg_stat_statements|aws_.*|.*_fdw)$'""",
    """format('CREATE COLLATION %s (provider = %s, locale = %L, deterministic = %s)', oid::regcollation,
        CASE collprovider WHEN 'i' THEN 'icu' WHEN 'b' THEN 'builtin' ELSE 'libc' END,
        coalesce(to_json(c) ->> 'colllocale', to_json(c) ->> 'colliculocale', collcollate), collisdeterministic::text)
    FROM pg_collation c WHERE collnamespace IN (SELECT oid FROM namespace)""",
    """format('CREATE TYPE %s AS ENUM (%s)', name,
        (SELECT string_agg(quote_literal(enumlabel), ', ' ORDER BY enumsortorder) FROM pg_enum WHERE enumtypid = t.oid))
    FROM type t WHERE typtype = 'e'""",
    """concat_ws(' ', 'CREATE DOMAIN', name, 'AS', format_type(typbasetype, typtypmod),
        'DEFAULT ' || pg_get_expr(typdefaultbin, 0), CASE WHEN typnotnull THEN 'NOT NULL' END,
        (SELECT string_agg(pg_get_constraintdef(oid), ' ') FROM pg_constraint WHERE contypid = t.oid AND contype = 'c'))
    FROM type t WHERE typtype = 'd'""",
    """format('CREATE TYPE %s AS RANGE (subtype = %s)', name, rngsubtype::regtype)
    FROM type JOIN pg_range ON rngtypid = oid""",
    f"format('CREATE TYPE %s AS (%s)', name, {_COLUMNS}) FROM relation r WHERE relkind = 'c'",
    """format('CREATE SEQUENCE %s INCREMENT %s MINVALUE %s MAXVALUE %s START %s',
        name, seqincrement, seqmin, seqmax, seqstart)
    FROM relation r JOIN pg_sequence ON seqrelid = oid
    WHERE NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = ('pg_class'::regclass, r.oid, 'i'))""",
    """pg_get_functiondef(oid) FROM routine r
    WHERE NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = ('pg_proc'::regclass, r.oid, 'i'))""",
    f"""concat_ws(' ', 'CREATE TABLE', name,
        CASE WHEN relispartition THEN format('PARTITION OF %s %s', {_PARENTS}, pg_get_expr(relpartbound, oid))
            ELSE concat('(', {_COLUMNS}, ')', ' INHERITS (' || {_PARENTS} || ')') END,
        'PARTITION BY ' || pg_get_partkeydef(oid))
    FROM relation r WHERE relkind IN ('r', 'p')""",
    """format('ALTER TABLE %s ADD CONSTRAINT %I %s', name, conname, pg_get_constraintdef(c.oid))
    FROM pg_constraint c JOIN relation r ON r.oid = conrelid
    WHERE contype IN ('c', 'p', 'u', 'x') AND conislocal AND conparentid = 0""",
    """replace(pg_get_indexdef(oid), ' ON ONLY ', ' ON ') FROM relation JOIN pg_index ON indexrelid = oid
    WHERE NOT relispartition AND indrelid IN (SELECT oid FROM relation)
    AND oid NOT IN (SELECT conindid FROM pg_constraint WHERE contype IN ('p', 'u', 'x'))""",
    """format('ALTER TABLE %s ADD CONSTRAINT %I %s', name, conname, pg_get_constraintdef(c.oid))
    FROM pg_constraint c JOIN relation r ON r.oid = conrelid WHERE contype = 'f' AND conparentid = 0""",
    """format('CREATE %s VIEW %s AS %s', CASE relkind WHEN 'm' THEN 'MATERIALIZED' END, name, pg_get_viewdef(oid))
    FROM relation WHERE relkind IN ('v', 'm')""",
    "pg_get_triggerdef(oid) FROM trigger",
    "pg_get_ruledef(w.oid) FROM pg_rewrite w JOIN relation r ON r.oid = ev_class WHERE rulename <> '_RETURN'",
    # A search path is a list, and so must not be quoted.
    """format('DO $do$ BEGIN EXECUTE ''ALTER DATABASE '' || quote_ident(current_database()) || %L; END $do$',
        format(' SET %s = %s', option_name,
            CASE option_name WHEN 'search_path' THEN option_value ELSE quote_literal(option_value) END))
    FROM pg_db_role_setting, pg_options_to_table(setconfig)
    WHERE setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = session_user))""",
)
DEFINITIONS = (
    _OWN
    + " UNION ALL ".join(f"SELECT {stage}, {query}" for stage, query in enumerate(_DEFINITIONS))
    + " ORDER BY 1, 2"
)
TABLES = f"""{_OWN}
SELECT name, (SELECT relname::text FROM pg_class WHERE oid = coalesce(pg_partition_root(r.oid), r.oid)),
    (SELECT json_object_agg(attname, CASE WHEN atttypid = 'bool'::regtype THEN 'boolean'
        WHEN atttypid = ANY ('{{int2,int4,int8,float4,float8,numeric}}'::regtype[]) THEN 'number' ELSE 'text' END
        ORDER BY attnum)::text
    FROM pg_attribute WHERE attrelid = r.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = ''),
    (SELECT json_agg(attname)::text FROM pg_constraint
    JOIN pg_attribute ON attrelid = conrelid AND attnum = ANY (conkey)
    WHERE conrelid = r.oid AND contype = 'p'),
    (SELECT json_agg(confrelid::regclass)::text FROM pg_constraint WHERE conrelid = r.oid AND contype = 'f')
FROM relation r
WHERE relkind = 'r' AND has_table_privilege(oid, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE') ORDER BY 1"""
TRIGGERS = f"""{_OWN}
SELECT format('ALTER TABLE %s DISABLE %s', name, object), format('ALTER TABLE %s ENABLE %s', name, object)
FROM relation r JOIN (
    SELECT tgrelid, format('TRIGGER %I', tgname) FROM trigger
    UNION ALL SELECT ev_class, format('RULE %I', rulename) FROM pg_rewrite
) objects (owner, object) ON owner = r.oid WHERE relkind IN ('r', 'p')"""
CODE = f"{_OWN} SELECT 1 FROM routine UNION ALL SELECT 1 FROM relation WHERE relkind = 'v' OR relhassubclass LIMIT 1"
OPTIONS = """SELECT format('ENCODING %L LC_COLLATE %L LC_CTYPE %L', pg_encoding_to_char(encoding), datcollate, datctype)
FROM pg_database WHERE datname = current_database()"""
_CATALOGS = {
    "pg_class": "oid",
    "pg_attribute": "attrelid",
    "pg_constraint": "oid",
    "pg_proc": "oid",
    "pg_trigger": "oid",
    "pg_enum": "oid",
}
VERSION = " UNION ALL ".join(
    f"SELECT sum(xmin::text::bigint + cmin::text::bigint + {oid}::bigint)::text FROM {catalog} WHERE {oid} >= 16384"
    for catalog, oid in _CATALOGS.items()
)
"""A query whose result changes with the schema.

The objects of users begin at 16384, and each change gives a row a new transaction or command id.
"""
AFTER_LOAD = """
SELECT format('SELECT count(setval(name::regclass, value, is_called)) FROM (VALUES %s) s (name, value, is_called)',
    string_agg(format('(%L, %s, %s)', format('%I.%I', schemaname, sequencename), coalesce(last_value, start_value),
        (last_value IS NOT NULL)::text), ', '))
FROM pg_sequences WHERE schemaname !~ '^pg_' AND schemaname <> 'information_schema' HAVING count(*) > 0
UNION ALL SELECT format('REFRESH MATERIALIZED VIEW %s', oid::regclass) FROM pg_class WHERE relkind = 'm'"""
