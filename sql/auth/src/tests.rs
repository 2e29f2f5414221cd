//! Tests of partial revokes and of privileges on routines, from the grant to the access check.

use std::sync::Arc;

use rutile_parser::NameCase;
use rutile_parser::ast::ProgramKind;
use serde_json::{Value, json};

use crate::{Account, AccountName, AccountSet, Grants, Privileges, Restrictions};

const CASE: NameCase = NameCase::Sensitive;

/// Returns global SELECT and INSERT, without SELECT on these databases.
fn restricted(databases: &[&str]) -> Grants {
    let mut grants = Grants { global: Privileges::SELECT.or(Privileges::INSERT), ..Grants::default() };
    for database in databases {
        grants.revoke_partially(CASE, database, Privileges::SELECT, false).unwrap();
    }
    grants
}

#[test]
fn merged_grants_withhold_only_what_all_sources_withhold() {
    let mut grants = Grants::default();
    grants.grant_on_database(CASE, "c", Privileges::SELECT);
    grants.add(CASE, &restricted(&["a", "b", "c"]));
    assert_eq!(grants.restrictions, restricted(&["a", "b"]).restrictions);
    grants.add(CASE, &restricted(&["b", "d"]));
    assert_eq!(grants.restrictions, restricted(&["b"]).restrictions);
    grants.grant_global(CASE, Privileges::INSERT, &Restrictions::default());
    assert_eq!(grants.restrictions.on(CASE, "b"), Privileges::SELECT);
    grants.add(CASE, &restricted(&[]));
    assert!(grants.restrictions.is_empty());
}

#[test]
fn restrictions_follow_lower_case_table_names() {
    let select = Privileges::SELECT;
    let insert = Privileges::INSERT;
    for case in [NameCase::Sensitive, NameCase::Lowercase, NameCase::Insensitive] {
        let is_sensitive = case == NameCase::Sensitive;
        let mut account = Account::new(AccountName::new("app", "%"));
        account.grants.global = select;
        account.grants.revoke_partially(case, "Hr", select, false).unwrap();
        account.grants.grant_on_database(case, "Shop", insert);
        let restrictions = account.grants.restrictions.clone();
        let stored = if case == NameCase::Lowercase { "hr" } else { "Hr" };
        assert_eq!(restrictions.iter().collect::<Vec<_>>(), [(stored, select)]);
        let dumped = json!([{ "Database": "Hr", "Privileges": ["SELECT"] }]);
        assert_eq!(Restrictions::from_json(case, &dumped, select).as_ref(), Some(&restrictions));

        let mut accounts = Arc::new(AccountSet::new(1, vec![account.clone()]).with_name_case(case));
        AccountSet::set_variables(&mut accounts, true, None);
        let access = accounts.security_context(&account.name);
        assert!(!access.on_database("Hr").has(select) && access.on_database("Shop").has(insert));
        assert_eq!(access.on_database("HR").has(select), is_sensitive, "{case}");
        assert_eq!(access.on_database("SHOP").has(insert), !is_sensitive, "{case}");

        // Where `hr` is another database, its restriction does not stand in for that of `Hr`, nor does its
        // grant lift it.
        assert_eq!(restrictions.are_kept_by(case, &restricted(&["hr"]).restrictions, select), !is_sensitive);
        account.grants.grant_on_database(case, "hr", select);
        assert_eq!(account.grants.restrictions.is_empty(), !is_sensitive, "{case}");
    }
}

#[test]
fn user_attribute_round_trips_or_is_refused() {
    let grants = restricted(&["a", "b%"]);
    let read = |value: Value| Restrictions::from_json(CASE, &value, grants.global);
    assert_eq!(read(grants.restrictions.to_json()).as_ref(), Some(&grants.restrictions));
    assert_eq!(read(json!([{ "Database": "a", "Privileges": ["NOPE"] }])), None);
    assert_eq!(read(json!([{ "Privileges": ["SELECT"] }])), None);
}

#[test]
fn creator_holds_privileges_until_routine_is_dropped() {
    let name = AccountName::new("app", "%");
    let mut accounts = AccountSet::new(1, vec![Account::new(name.clone())]);
    accounts.grant_to_creator(&name, ProgramKind::Procedure, "shop", "Pay");
    let account = accounts.get(&name).unwrap();
    assert_eq!(Account::decode(&serde_json::to_vec(&account).unwrap()).unwrap(), **account);

    let access = accounts.security_context(&name);
    assert_eq!(access.on_routine(ProgramKind::Procedure, "shop", "pay"), Privileges::ROUTINE_LEVEL);
    assert!(access.can_see_database("shop") && !access.can_see_table("shop", "pay"));
    let denied = access.check_routine(Privileges::EXECUTE, ProgramKind::Function, "shop", "pay");
    assert_eq!(
        denied.unwrap_err().to_string(),
        "execute command denied to user 'app'@'%' for routine 'shop.pay'"
    );

    accounts.revoke_on_routine(ProgramKind::Procedure, "shop", "PAY");
    assert!(!accounts.security_context(&name).can_see_database("shop"));
}
