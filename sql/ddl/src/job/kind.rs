//! Job type names for ADMIN SHOW DDL JOBS, as in TiDB.

use rutile_parser::ast::{AlterAction, KeyKind, TableConstraint, TableOption};

/// Returns the job type of an ALTER TABLE: that of its only action, or the multi-schema change type.
pub fn for_alter(actions: &[AlterAction]) -> &'static str {
    let mut kinds = actions.iter().filter_map(for_action);
    match (kinds.next(), kinds.next()) {
        (None, _) => "alter table",
        (Some(kind), None) => kind,
        _ => "alter table multi-schema change",
    }
}

/// Returns the job type of an action, or `None` for a clause that only selects how the change is done.
fn for_action(action: &AlterAction) -> Option<&'static str> {
    use AlterAction as A;
    Some(match action {
        A::AddColumn { .. } => "add column",
        A::DropColumn(_) => "drop column",
        A::ModifyColumn { .. } | A::ChangeColumn { .. } | A::RenameColumn { .. } => "modify column",
        A::SetDefault { .. } | A::DropDefault(_) => "set default value",
        A::ColumnVisibility { .. } => "alter column visibility",
        A::AddConstraint(TableConstraint::Index(def)) if def.kind == KeyKind::Primary => "add primary key",
        A::AddConstraint(TableConstraint::Index(_)) => "add index",
        A::AddConstraint(TableConstraint::ForeignKey { .. }) => "add foreign key",
        A::AddConstraint(TableConstraint::Check { .. }) => "add check constraint",
        A::AlterCheck { .. } => "alter check constraint",
        A::DropIndex(_) => "drop index",
        A::DropPrimaryKey => "drop primary key",
        A::DropForeignKey(_) => "drop foreign key",
        A::DropCheck(_) => "drop check constraint",
        A::DropConstraint(_) => "drop constraint",
        A::RenameIndex { .. } => "rename index",
        A::IndexVisibility { .. } => "alter index visibility",
        A::RenameTable(_) => "rename table",
        A::ConvertCharset { .. } => "modify table charset and collate",
        A::Option(TableOption::Comment(_)) => "modify table comment",
        A::Option(TableOption::AutoIncrement(_)) => "rebase auto_increment ID",
        A::Option(TableOption::AutoRandomBase(_)) => "rebase auto_random ID",
        A::Option(TableOption::Ttl { .. } | TableOption::TtlEnable(_) | TableOption::TtlJobInterval(_)) => {
            "alter table ttl"
        }
        A::Option(TableOption::RemoveTtl) => "alter table no_ttl",
        A::Option(_) => "modify table options",
        A::Partition(_) => "alter table partition",
        A::OrderBy(_) | A::Keys { .. } | A::Force | A::Tablespace => "alter table",
        A::Algorithm(_) | A::Lock(_) | A::Validation(_) | A::Condition | A::TiFlashReplica => return None,
    })
}
