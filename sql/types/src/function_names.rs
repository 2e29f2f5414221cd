//! The names of the built-in functions.
//!
//! The parser needs the names to tell a built-in function from a stored function. They are listed here, apart
//! from the implementations, so that the parser does not depend on the implementations. A test of the
//! function registry in `rutile-expr` checks that [`SCALAR`] has exactly those of the registry's names that a
//! statement can call.

/// Returns true if a scalar function or operator has this name, which must be in lower case.
#[must_use]
pub fn is_scalar(name: &str) -> bool {
    SCALAR.binary_search(&name).is_ok()
}

/// Returns true if a call of `name`, in any letter case, aggregates. ANY_VALUE does not, although plans use
/// an aggregate of that name.
#[must_use]
pub fn is_aggregate(name: &str) -> bool {
    AGGREGATE.iter().any(|aggregate| aggregate.eq_ignore_ascii_case(name))
}

/// The names of the functions that the binder resolves itself.
pub const REWRITTEN: &[&str] = &["adddate", "any_value", "grouping", "name_const", "subdate"];

/// The names of the aggregate functions.
#[rustfmt::skip]
pub const AGGREGATE: &[&str] = &[
    "count", "sum", "avg", "min", "max", "group_concat", "bit_and", "bit_or", "bit_xor", "std", "stddev",
    "stddev_pop", "stddev_samp", "variance", "var_pop", "var_samp", "json_arrayagg", "json_objectagg",
    "st_collect",
];

/// The names and aliases of the scalar functions and operators, in byte order.
#[rustfmt::skip]
pub const SCALAR: &[&str] = &[
    "!", "!=", "%", "&", "*", "+", "-", "->", "/", "<", "<<", "<=", "<=>", "<>", "=", ">", ">=", ">>", "^",
    "abs", "acos", "adddate", "addtime", "aes_decrypt", "aes_encrypt", "and", "ascii", "asin", "atan",
    "atan2", "benchmark", "between", "bin", "bin_to_uuid", "binary", "bit_count", "bit_length",
    "can_access_column", "can_access_database", "can_access_table", "can_access_user", "can_access_view",
    "case", "cast", "ceil", "ceiling", "char", "char_length", "character_length", "charset", "coalesce",
    "coercibility", "collate", "collation", "compress", "concat", "concat_ws", "connection_id", "conv",
    "convert_tz", "cos", "cot", "crc32", "curdate", "current_date", "current_resource_group", "current_role",
    "current_time", "current_timestamp", "current_user", "curtime", "database", "date", "date_add",
    "date_format", "date_sub", "datediff", "day", "dayname", "dayofmonth", "dayofweek", "dayofyear",
    "degrees", "div", "elt", "exp", "export_set", "extract", "extractvalue", "field", "find_in_set", "floor",
    "format", "format_bytes", "format_pico_time", "found_rows", "from_base64", "from_days", "from_unixtime",
    "from_vector", "geomcollection", "geometrycollection", "get_dd_column_privileges",
    "get_dd_create_options", "get_dd_index_sub_part_length", "get_format", "get_lock", "greatest",
    "gtid_subset", "gtid_subtract", "hex", "hour", "icu_version", "if", "ifnull", "in", "inet6_aton",
    "inet6_ntoa", "inet_aton", "inet_ntoa", "insert", "instr", "internal_auto_increment",
    "internal_avg_row_length", "internal_check_time", "internal_checksum", "internal_data_free",
    "internal_data_length", "internal_dd_char_length", "internal_get_comment_or_error",
    "internal_get_enabled_role_json", "internal_get_hostname", "internal_get_username",
    "internal_get_view_warning_or_error", "internal_index_column_cardinality", "internal_index_length",
    "internal_is_enabled_role", "internal_is_mandatory_role", "internal_keys_disabled",
    "internal_max_data_length", "internal_table_rows", "internal_update_time", "interval", "is_free_lock",
    "is_ipv4", "is_ipv4_compat", "is_ipv4_mapped", "is_ipv6", "is_used_lock", "is_uuid",
    "is_visible_dd_object", "isnull", "json_array", "json_array_append", "json_array_insert", "json_contains",
    "json_contains_path", "json_depth", "json_extract", "json_insert", "json_keys", "json_length",
    "json_merge", "json_merge_patch", "json_merge_preserve", "json_object", "json_overlaps", "json_pretty",
    "json_quote", "json_remove", "json_replace", "json_schema_valid", "json_schema_validation_report",
    "json_search", "json_set", "json_storage_free", "json_storage_size", "json_table", "json_type",
    "json_unquote", "json_valid", "json_value", "last_day", "last_insert_id", "lcase", "least", "left",
    "length", "like", "linestring", "ln", "load_file", "localtime", "localtimestamp", "locate", "log",
    "log10", "log2", "lower", "lpad", "ltrim", "make_set", "makedate", "maketime", "master_pos_wait",
    "mbrcontains", "mbrcoveredby", "mbrcovers", "mbrdisjoint", "mbrequals", "mbrintersects", "mbroverlaps",
    "mbrtouches", "mbrwithin", "md5", "microsecond", "mid", "minute", "mod", "month", "monthname",
    "multilinestring", "multipoint", "multipolygon", "mysql_query_attribute_string", "not", "now", "nullif",
    "oct", "octet_length", "or", "ord", "period_add", "period_diff", "pi", "point", "polygon", "position",
    "pow", "power", "ps_current_thread_id", "ps_thread_id", "quarter", "quote", "radians", "rand",
    "random_bytes", "regexp", "regexp_instr", "regexp_like", "regexp_replace", "regexp_substr",
    "release_all_locks", "release_lock", "repeat", "replace", "reverse", "right", "rlike", "roles_graphml",
    "round", "row_count", "rpad", "rtrim", "rutile_from_typed_json", "rutile_to_typed_json", "schema",
    "sec_to_time", "second", "session_user", "sha", "sha1", "sha2", "sign", "sin", "sleep", "soundex",
    "source_pos_wait", "space", "sqrt", "st_area", "st_asbinary", "st_asgeojson", "st_astext", "st_aswkb",
    "st_aswkt", "st_buffer", "st_buffer_strategy", "st_centroid", "st_contains", "st_convexhull",
    "st_crosses", "st_difference", "st_dimension", "st_disjoint", "st_distance", "st_distance_sphere",
    "st_endpoint", "st_envelope", "st_equals", "st_exteriorring", "st_frechetdistance", "st_geohash",
    "st_geomcollfromtext", "st_geomcollfromtxt", "st_geomcollfromwkb", "st_geometrycollectionfromtext",
    "st_geometrycollectionfromwkb", "st_geometryfromtext", "st_geometryfromwkb", "st_geometryn",
    "st_geometrytype", "st_geomfromgeojson", "st_geomfromtext", "st_geomfromwkb", "st_hausdorffdistance",
    "st_interiorringn", "st_intersection", "st_intersects", "st_isclosed", "st_isempty", "st_issimple",
    "st_isvalid", "st_latfromgeohash", "st_latitude", "st_length", "st_linefromtext", "st_linefromwkb",
    "st_lineinterpolatepoint", "st_lineinterpolatepoints", "st_linestringfromtext", "st_linestringfromwkb",
    "st_longfromgeohash", "st_longitude", "st_makeenvelope", "st_mlinefromtext", "st_mlinefromwkb",
    "st_mpointfromtext", "st_mpointfromwkb", "st_mpolyfromtext", "st_mpolyfromwkb",
    "st_multilinestringfromtext", "st_multilinestringfromwkb", "st_multipointfromtext",
    "st_multipointfromwkb", "st_multipolygonfromtext", "st_multipolygonfromwkb", "st_numgeometries",
    "st_numinteriorring", "st_numinteriorrings", "st_numpoints", "st_overlaps", "st_pointatdistance",
    "st_pointfromgeohash", "st_pointfromtext", "st_pointfromwkb", "st_pointn", "st_polyfromtext",
    "st_polyfromwkb", "st_polygonfromtext", "st_polygonfromwkb", "st_simplify", "st_srid", "st_startpoint",
    "st_swapxy", "st_symdifference", "st_touches", "st_transform", "st_union", "st_validate", "st_within",
    "st_x", "st_y", "statement_digest", "statement_digest_text", "str_to_date", "strcmp", "string_to_vector",
    "subdate", "substr", "substring", "substring_index", "subtime", "sysdate", "system_user", "tan", "time",
    "time_format", "time_to_sec", "timediff", "timestamp", "timestampadd", "timestampdiff", "to_base64",
    "to_days", "to_seconds", "to_vector", "trim", "truncate", "ucase", "uncompress", "uncompressed_length",
    "unhex", "unix_timestamp", "updatexml", "upper", "user", "utc_date", "utc_time", "utc_timestamp", "uuid",
    "uuid_short", "uuid_to_bin", "validate_password_strength", "vec_as_text", "vec_cosine_distance",
    "vec_dims", "vec_distance", "vec_distance_cosine", "vec_distance_euclidean", "vec_from_text",
    "vec_fromtext", "vec_inner_product", "vec_l1_distance", "vec_l2_distance", "vec_l2_norm",
    "vec_negative_inner_product", "vec_totext", "vector_dim", "vector_distance", "vector_to_string",
    "version", "wait_for_executed_gtid_set", "week", "weekday", "weekofyear", "weight_string", "xor", "year",
    "yearweek", "|", "~",
];
