//! Filters on dictionary-encoded columns select the same rows as filters on plain columns.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, StringArray};
use proptest::prelude::*;
use rutile_types::{Collation, FieldType};

use crate::expr::dictionary::*;
use crate::{EvalContext, Expr, batch, registry};

proptest! {
    #[test]
    fn encoded_filter_matches_plain_filter(
        rows in prop::collection::vec((prop::option::of(0..9i64), prop::option::of("[aAb]{0,2}")), 100..300),
        bound in 0..9i64,
    ) {
        let (numbers, texts): (Vec<_>, Vec<_>) = rows.iter().cloned().unzip();
        let columns: Vec<ArrayRef> = vec![Arc::new(Int64Array::from(numbers)), Arc::new(StringArray::from(texts))];
        let encoded = batch_from_columns(columns.iter().cloned().map(encode).collect(), rows.len()).unwrap();
        let unencoded = batch_from_columns(columns, rows.len()).unwrap();
        let ctx = EvalContext::default();
        let call = |name, args| registry::resolve(&ctx, name, args).unwrap();
        let number = Expr::column(0, "n", FieldType::bigint());
        let text = Expr::column(1, "t", FieldType::varchar(9, Collation::DEFAULT));
        prop_assert!(column(&number, &encoded).is_some() && column(&text, &encoded).is_some());
        let like = call("like", vec![text.clone(), Expr::string("a%", Collation::DEFAULT)]);
        let predicates = [
            call("<=", vec![number.clone(), Expr::int(bound)]),
            call("or", vec![like, call("is_null", vec![text])]),
            call("-", vec![number, Expr::int(2)]),
        ];
        let passing = filter_mask(&encoded, &predicates.each_ref(), &ctx).unwrap();
        let actual = decode_batch(&select(&encoded, &passing, &[0, 1]).unwrap(), &unencoded.schema()).unwrap();
        prop_assert_eq!(actual, batch::filter(unencoded, &predicates, &ctx).unwrap());
    }

    #[test]
    fn comparisons_in_place_match_plain_filter(
        rows in prop::collection::vec((-4..5i64, prop::option::of(-4..5i64)), 1..300),
        names in prop::array::uniform3(prop::sample::select(vec!["=", "<>", "<", "<=", ">", ">="])),
        bound in -4..5i64,
    ) {
        let (dense, nullable): (Vec<i64>, Vec<Option<i64>>) = rows.iter().copied().unzip();
        let columns: Vec<ArrayRef> = vec![Arc::new(Int64Array::from(dense)), Arc::new(Int64Array::from(nullable))];
        let plain = batch_from_columns(columns, rows.len()).unwrap().slice(1, rows.len() - 1);
        let ctx = EvalContext::default();
        let call = |name, args| registry::resolve(&ctx, name, args).unwrap();
        let [a, b] = [0, 1].map(|index| Expr::column(index, "n", FieldType::bigint()));
        let predicates = [
            call(names[0], vec![a.clone(), Expr::int(bound)]),
            call(names[1], vec![a, b.clone()]),
            call(names[2], vec![b, Expr::int(-bound)]),
        ];
        let passing = filter_mask(&plain, &predicates.each_ref(), &ctx).unwrap();
        let actual = select(&plain, &passing, &[0, 1]).unwrap();
        prop_assert_eq!(actual, batch::filter(plain, &predicates, &ctx).unwrap());
    }
}
