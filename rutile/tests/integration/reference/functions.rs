//! Generates `docs/reference/functions.md`.
//!
//! The name of each built-in function must be either in [`OWN`] or in `mysql_functions.txt`.
//! That file has a paragraph for each category, whose first line is the heading.

use std::collections::BTreeSet;
use std::fmt::Write;

use rutile_types::function_names::{AGGREGATE, REWRITTEN, SCALAR};

use super::{check_page, code_list};

/// The functions that MySQL lacks: the name with its synonyms, the arguments, and the result.
const OWN: &[(&str, &str, &str)] = &[
    (
        "current_resource_group",
        "",
        "The name of the statement's [resource group](../guides/tuning.md#resource-groups)",
    ),
    (
        "rutile_to_typed_json",
        "json",
        "The document as text that keeps the types of its values, such as `{\"price\": DECIMAL 19.90}`. \
         Plain JSON text does not tell a decimal from a double, or a date from a string",
    ),
    ("rutile_from_typed_json", "text", "The JSON document for a result of `RUTILE_TO_TYPED_JSON`"),
    ("vec_distance_euclidean vec_l2_distance", "a, b", "The Euclidean distance between two vectors"),
    (
        "vec_distance_cosine vec_cosine_distance",
        "a, b",
        "The cosine distance between two vectors, or `NULL` if either is a zero vector",
    ),
    (
        "vec_distance",
        "a, b",
        "The distance by the metric of a vector index. One argument must be a column with such an index, or \
         the call fails with error 4206",
    ),
    (
        "vector_distance",
        "a, b, metric",
        "The distance by the constant metric `'EUCLIDEAN'`, `'COSINE'` or `'DOT'`. `DISTANCE` is a synonym, \
         unless a stored function has that name",
    ),
    ("vec_l1_distance", "a, b", "The Manhattan distance between two vectors"),
    ("vec_inner_product", "a, b", "The inner product of two vectors"),
    (
        "vec_negative_inner_product",
        "a, b",
        "The negated inner product, so that an ascending order puts the most similar vector first",
    ),
    ("vec_l2_norm", "vector", "The Euclidean length of a vector"),
    ("vec_dims", "vector", "The number of elements of a vector"),
    (
        "vec_fromtext vec_from_text",
        "text",
        "The vector for a text such as `'[1, 2.5]'`, like `STRING_TO_VECTOR`",
    ),
    (
        "vec_totext vec_as_text",
        "vector",
        "A vector as text, with the fewest digits that preserve its elements",
    ),
];

const INTRODUCTION: &str = "\
# Function reference

<!-- Generated. To update: UPDATE_GOLDENFILES=1 scripts/test.sh -p rutile --test integration reference:: -->

Function names are not case-sensitive. A built-in function takes precedence over a stored function of the same
name, unless the call names the database, as in `shop.total()`.

## Rutile's functions

The names of the vector functions are those of MariaDB and TiDB. [Vector search](../guides/vector-search.md)
shows how to use them.

| Function | Result |
|---|---|
";

const MYSQL_INTRODUCTION: &str = "
## MySQL's functions

These functions and operators work as the MySQL manual says, apart from the [differences](compatibility.md).
So do the operators that are written as symbols, the window functions, `CONVERT`, `DEFAULT`, `MATCH`,
`MEMBER OF` and `VALUES`. As in MySQL, the functions of the data dictionary are not for use in queries.

| Category | Functions |
|---|---|
";

/// Returns the categories of MySQL's functions, each with its names.
fn mysql_categories() -> impl Iterator<Item = (&'static str, &'static str)> {
    let paragraphs = include_str!("mysql_functions.txt").split("\n\n");
    paragraphs.map(|paragraph| paragraph.split_once('\n').expect("a heading and names"))
}

#[test]
fn every_function_is_in_one_list() {
    let mut listed = BTreeSet::new();
    let lists = mysql_categories().map(|(_, names)| names).chain(OWN.iter().map(|(names, ..)| *names));
    for name in lists.flat_map(str::split_whitespace) {
        assert!(listed.insert(name), "{name} is listed twice");
    }
    let names = [SCALAR, AGGREGATE, REWRITTEN].concat();
    let built_in: BTreeSet<&str> =
        names.into_iter().filter(|name| name.starts_with(char::is_alphabetic)).collect();
    let unlisted: Vec<_> = built_in.difference(&listed).collect();
    assert!(unlisted.is_empty(), "describe in OWN, or add to mysql_functions.txt: {unlisted:?}");
    let unknown: Vec<_> = listed.difference(&built_in).collect();
    assert!(unknown.is_empty(), "these are listed, but not built in: {unknown:?}");
}

#[test]
fn reference_is_up_to_date() {
    let upper_case = |names: &str| code_list(names.split_whitespace().map(str::to_uppercase));
    let mut page = INTRODUCTION.to_owned();
    for (names, arguments, result) in OWN {
        let calls = names.split(' ').map(|name| format!("{}({arguments})", name.to_uppercase()));
        writeln!(page, "| {} | {result} |", code_list(calls)).unwrap();
    }
    page += MYSQL_INTRODUCTION;
    for (category, names) in mysql_categories() {
        writeln!(page, "| {category} | {} |", upper_case(names)).unwrap();
    }
    check_page("functions.md", &page);
}
