package sqltext

import "strings"

// ChangesNothing reports whether query only reads, and calls no function that might have side effects.
func (s Syntax) ChangesNothing(query string) bool {
	if !s.IsRead(query) {
		return false
	}
	l := s.lexer(query)
	var recent lookbehind
	for t := l.next(); t.kind != tokenEOF; t = l.next() {
		if t.text == "(" && l.mayCallUnknownFunction(recent) {
			return false
		}
		recent = lookbehind{t, recent[0], recent[1]}
	}
	return true
}

// lookbehind holds the tokens before the current one, nearest first.
type lookbehind [3]token

// mayCallUnknownFunction reports whether the parenthesis that was just read may call a function with side effects.
func (l *lexer) mayCallUnknownFunction(recent lookbehind) bool {
	name := recent[0]
	before := recent[1]
	switch {
	case name.kind != tokenWord && name.kind != tokenQuotedIdent:
		return false
	case before.text == ".": // An application's schema can have a function with any name.
		return !recent[2].is("PG_CATALOG") || !l.isPureFunction(name)
	case before.is("AS"), before.text == ":" && recent[2].text == ":":
		return false // An alias has columns, as in AS t(a), or a type has a size, as in ::numeric(10, 2).
	case name.is("ROLLUP") && before.is("BY"): // The word is not reserved.
		return false
	case name.is(keywordsBeforeParen...), l.isPureFunction(name):
		return false
	default:
		return !before.is("WITH", "RECURSIVE", ",") || !l.atColumnsOfCTE()
	}
}

// atColumnsOfCTE reports whether the text continues like the list of columns in WITH name(a, b) AS (SELECT ...). The
// keyword at the end tells it from a call with a definition of its result, as in FROM t, f(a) AS (b int).
func (l *lexer) atColumnsOfCTE() bool {
	ahead := *l
	for t := ahead.next(); t.text != ")"; t = ahead.next() {
		if t.kind != tokenWord && t.kind != tokenQuotedIdent && t.text != "," {
			return false
		}
	}
	if !ahead.accept("AS") {
		return false
	}
	ahead.accept("NOT")
	ahead.accept("MATERIALIZED")
	return ahead.accept("(") && ahead.accept("SELECT", "VALUES", "WITH", "TABLE", "(")
}

// keywordsBeforeParen are the keywords that precede a parenthesis in most reads.
var keywordsBeforeParen = []string{
	"ALL", "AND", "ANY", "ARRAY", "AS", "BETWEEN", "BY", "CASE", "CUBE", "DISTINCT", "ELSE", "EXCEPT", "EXISTS", "FILTER", "FROM", "GROUP",
	"HAVING", "ILIKE", "IN", "INTERSECT", "IS", "JOIN", "LATERAL", "LIKE", "LIMIT", "MATERIALIZED", "NOT", "OFFSET", "ON", "OR", "OVER",
	"ROW", "SELECT", "SETS", "SOME", "THEN", "UNION", "USING", "VALUES", "WHEN", "WHERE",
}

// isPureFunction reports whether name is a built-in function that writes nothing, takes no lock and changes no setting.
func (l *lexer) isPureFunction(name token) bool {
	if name.kind != tokenWord {
		return false
	}
	if l.mysql {
		return mysqlFunctions[name.folded()]
	}
	return standardFunctions[name.folded()]
}

// The lists name each function, because an application's own could share a prefix such as json_. MySQL has its
// own set, because an application's function could also have the name of another database's. PostgreSQL and SQLite share
// a [Syntax], and therefore a set. It omits names such as log and reverse,
// because PostgreSQL lets an application overload them.
var (
	mysqlFunctions    = wordSet(commonFunctionNames, mysqlFunctionNames)
	standardFunctions = wordSet(commonFunctionNames, postgresFunctionNames, sqliteFunctionNames)
)

// The paragraphs of a list are for general, string, date, numeric, JSON, aggregate and window functions.

const commonFunctionNames = `
cast coalesce greatest least nullif

ascii bit_length char_length character_length concat concat_ws format left length lower lpad ltrim md5 octet_length position
regexp_instr regexp_like regexp_replace regexp_substr repeat replace right rpad rtrim substr substring trim upper

current_time current_timestamp date extract localtime localtimestamp now time timestamp

abs acos asin atan atan2 ceil ceiling cos cot degrees exp floor ln log10 mod pi pow power radians round sin sqrt tan

json_array json_arrayagg json_exists json_extract json_object json_objectagg json_query json_quote json_set json_type json_valid
json_value json_insert json_remove json_replace

avg bit_and bit_or bit_xor count group_concat grouping max min percentile_cont percentile_disc stddev stddev_pop stddev_samp sum
var_pop var_samp variance

cume_dist dense_rank first_value lag last_value lead nth_value ntile percent_rank rank row_number`

const postgresFunctionNames = `
array_append array_cat array_length array_position array_remove array_to_string cardinality current_database current_schema
current_setting gen_random_uuid generate_series num_nonnulls num_nulls to_regclass unnest

btrim chr convert_from convert_to decode encode initcap overlay plainto_tsquery quote_ident quote_literal regexp_match
regexp_matches regexp_split_to_array regexp_split_to_table sha256 split_part starts_with string_to_array strpos to_hex to_tsquery
to_tsvector ts_rank websearch_to_tsquery

age clock_timestamp date_bin date_part date_trunc daterange make_date make_interval make_time make_timestamp make_timestamptz
statement_timestamp timezone to_char to_date to_timestamp transaction_timestamp tsrange tstzrange

cbrt div random to_number trunc width_bucket

array_to_json json_array_elements json_array_elements_text json_array_length json_build_array json_build_object json_each
json_each_text json_extract_path json_extract_path_text json_object_keys json_strip_nulls json_to_record json_to_recordset json_typeof
jsonb_array_elements jsonb_array_elements_text jsonb_array_length jsonb_build_array jsonb_build_object jsonb_each jsonb_each_text
jsonb_exists jsonb_extract_path jsonb_extract_path_text jsonb_insert jsonb_object_keys jsonb_path_exists jsonb_path_query
jsonb_path_query_array jsonb_path_query_first jsonb_pretty jsonb_set jsonb_strip_nulls jsonb_to_record jsonb_to_recordset jsonb_typeof
row_to_json to_json to_jsonb

array_agg bool_and bool_or corr every json_agg json_object_agg jsonb_agg jsonb_object_agg mode string_agg`

const sqliteFunctionNames = `
ifnull iif typeof

char hex instr printf randomblob unhex unicode zeroblob

datetime julianday strftime timediff unixepoch

log2

json json_group_array json_group_object json_patch json_tree jsonb jsonb_extract`

const mysqlFunctionNames = `
bin_to_uuid convert database if ifnull isnull row_count uuid uuid_to_bin

against char conv crc32 elt field find_in_set from_base64 hex instr lcase locate match mid quote reverse sha1 sha2 space strcmp
substring_index to_base64 ucase unhex

adddate addtime convert_tz curdate curtime date_add date_format date_sub datediff day dayname dayofmonth dayofweek dayofyear
from_unixtime hour interval last_day makedate minute month monthname quarter sec_to_time second str_to_date subdate subtime sysdate
time_format time_to_sec timediff timestampadd timestampdiff to_days unix_timestamp utc_date utc_time utc_timestamp week weekday year
yearweek

log log2 rand sign truncate

json_array_append json_contains json_contains_path json_depth json_keys json_length json_merge_patch json_merge_preserve json_overlaps
json_pretty json_search json_unquote

any_value std`

func wordSet(lists ...string) map[string]bool {
	set := make(map[string]bool)
	for _, list := range lists {
		for word := range strings.FieldsSeq(list) {
			set[word] = true
		}
	}
	return set
}
