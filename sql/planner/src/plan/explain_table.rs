//! MySQL's tabular EXPLAIN format (`FORMAT=TRADITIONAL`): one row per table, grouped by query block.
//!
//! A physical plan has no query blocks, so they are derived from its shape. Each subquery and each further
//! branch of a union is a block, and so is a join input that sorts, aggregates or limits its rows (a derived
//! table). See "EXPLAIN Output Format" in the MySQL manual.

use std::collections::{BTreeSet, HashMap};

use rutile_base::checkpoint::checkpoint;
use rutile_expr::Expr;
use rutile_schema::model::{IndexColumnInfo, IndexInfo, PartitionInfo, TableId, TableInfo};
use rutile_types::{Collation, Datum, FieldType, MysqlType};

use super::dml::{DmlTarget, InsertSource};
use super::explain::PartitionsFn;
use super::logical::{CteRows, LimitClause};
use super::physical::{HashJoin, IndexLookup, PhysicalCteRead, PointKey, TableAccess};
use super::range::{AccessConditions, RangeExpr, RangeOp, SkipRows};
use super::{ApplyKind, OutputColumn, PhysicalNode, PhysicalPlan, Plan, PlanBody, SubqueryTiming};

/// The work of describing one plan node, in the units that checkpoints count.
const NODE_STEPS: usize = 100;

/// Returns the titles and types of the result columns.
pub fn columns() -> Vec<(&'static str, FieldType)> {
    let text = |length| FieldType::varchar(length, Collation::DEFAULT);
    vec![
        ("id", FieldType::bigint_unsigned().with_flen(4).with_not_null(true)),
        ("select_type", text(19).with_not_null(true)),
        ("table", text(64)),
        ("partitions", FieldType { tp: MysqlType::MediumBlob, ..text(6_316_032) }),
        ("type", text(10)),
        ("possible_keys", text(4096)),
        ("key", text(64)),
        ("key_len", text(4096)),
        ("ref", text(1024)),
        ("rows", FieldType::bigint_unsigned().with_flen(11)),
        ("filtered", FieldType::double().with_flen(4).with_decimals(2)),
        ("Extra", text(255)),
    ]
}

/// Returns the result rows for a plan.
pub fn rows(plan: &Plan, partitions: PartitionsFn<'_>) -> Vec<Vec<Datum>> {
    let mut builder = TableBuilder {
        plan,
        partitions,
        rows: Vec::new(),
        block: (1, "PRIMARY"),
        last_id: 1,
        cte_ids: HashMap::new(),
        lookup_keys: Vec::new(),
        outer_values: HashMap::new(),
        join_columns: Vec::new(),
    };
    match &plan.body {
        PlanBody::Query(query) => _ = builder.add(query, true),
        PlanBody::Insert(insert) => {
            let row = builder.push(TableRow::scan(insert.table.name.clone(), None));
            builder.rows[row].select_type = if insert.replace { "REPLACE" } else { "INSERT" };
            if let InsertSource::Query(query) = &insert.source {
                builder.add(query, true);
            }
        }
        PlanBody::Update(update) => builder.add_dml("UPDATE", &update.targets, &update.reader),
        PlanBody::Delete(delete) => builder.add_dml("DELETE", &delete.targets, &delete.reader),
        PlanBody::Explain(explain) => return rows(&explain.target, partitions),
    }
    for subquery in plan.written_subqueries() {
        let bindings = match &subquery.timing {
            SubqueryTiming::OnDemand { bindings, .. } => bindings.as_slice(),
            _ => &[],
        };
        builder.outer_values.extend(bindings.iter().map(|(_, slot)| (*slot, "func".to_owned())));
        builder
            .add_block(if bindings.is_empty() { "SUBQUERY" } else { "DEPENDENT SUBQUERY" }, &subquery.plan);
    }
    let is_simple = builder.last_id == 1;
    builder.rows.sort_by_key(|row| row.id);
    builder.rows.into_iter().map(|row| row.cells(is_simple)).collect()
}

/// One result row. Empty strings and lists are shown as NULL.
#[derive(Default)]
struct TableRow {
    id: u64,
    select_type: &'static str,
    table: String,
    table_id: Option<TableId>,
    partitions: String,
    access_type: &'static str,
    possible_keys: Vec<String>,
    /// The name and used length in bytes of each key that is read.
    keys: Vec<(String, u32)>,
    refs: Vec<String>,
    /// The estimated numbers of rows that are read, and that pass the table's conditions.
    estimate: Option<(f64, f64)>,
    extra: Vec<String>,
}

impl TableRow {
    /// Describes a full scan without conditions.
    fn scan(table: String, rows: Option<f64>) -> TableRow {
        TableRow { table, access_type: "ALL", estimate: rows.map(|rows| (rows, rows)), ..TableRow::default() }
    }

    /// Adds a note to the `Extra` column, unless it is there already.
    fn note(&mut self, note: &str) {
        if !self.extra.iter().any(|existing| existing == note) {
            self.extra.push(note.to_owned());
        }
    }

    fn cells(self, is_simple: bool) -> Vec<Datum> {
        let text = |text: &str| if text.is_empty() { Datum::Null } else { Datum::from(text) };
        let (keys, lengths): (Vec<String>, Vec<String>) =
            self.keys.into_iter().map(|(name, bytes)| (name, bytes.to_string())).unzip();
        let percent =
            |read: f64, kept: f64| if kept < read { (kept / read * 1e4).round() / 100.0 } else { 100.0 };
        vec![
            Datum::UInt(self.id),
            text(if is_simple && self.select_type == "PRIMARY" { "SIMPLE" } else { self.select_type }),
            text(&self.table),
            text(&self.partitions),
            text(self.access_type),
            text(&self.possible_keys.join(",")),
            text(&keys.join(",")),
            text(&lengths.join(",")),
            text(&self.refs.join(",")),
            self.estimate.map_or(Datum::Null, |(read, _)| Datum::UInt(read.round().max(1.0) as u64)),
            self.estimate.map_or(Datum::Null, |(read, kept)| Datum::Double(percent(read, kept))),
            text(&self.extra.join("; ")),
        ]
    }
}

struct TableBuilder<'p> {
    plan: &'p Plan,
    partitions: PartitionsFn<'p>,
    rows: Vec<TableRow>,
    /// The id and `select_type` of the current query block.
    block: (u64, &'static str),
    last_id: u64,
    /// The block of each common table expression that is listed already.
    cte_ids: HashMap<usize, u64>,
    /// The `ref` entries for the keys that the enclosing index join looks up.
    lookup_keys: Vec<String>,
    /// The `ref` entry for each parameter slot that holds a value of an outer query.
    outer_values: HashMap<usize, String>,
    /// The columns that the joins seen so far compare for equality.
    join_columns: Vec<&'p OutputColumn>,
}

impl<'p> TableBuilder<'p> {
    /// Adds a row to the current block and returns its position.
    fn push(&mut self, row: TableRow) -> usize {
        self.rows.push(TableRow { id: self.block.0, select_type: self.block.1, ..row });
        self.rows.len() - 1
    }

    /// Adds a note to the last table of the current block.
    fn note_last(&mut self, note: &str) {
        if let Some(row) = self.rows.iter_mut().rfind(|row| row.id == self.block.0) {
            row.note(note);
        }
    }

    /// Adds a new query block.
    fn add_block(&mut self, select_type: &'static str, plan: &'p PhysicalPlan) {
        self.last_id += 1;
        let outer = std::mem::replace(&mut self.block, (self.last_id, select_type));
        self.add(plan, true);
        self.block = outer;
    }

    /// Adds a derived table to the current block, and a block for its query.
    fn add_derived(&mut self, select_type: &'static str, plan: &'p PhysicalPlan) -> usize {
        let row = self.push(TableRow::scan(format!("<derived{}>", self.last_id + 1), Some(plan.rows)));
        self.add_block(select_type, plan);
        row
    }

    fn add_dml(&mut self, verb: &'static str, targets: &[DmlTarget], reader: &'p PhysicalPlan) {
        self.add(reader, true);
        let mut rows: Vec<&mut TableRow> = self.rows.iter_mut().filter(|row| row.id == 1).collect();
        if let [row] = rows.as_mut_slice() {
            row.select_type = verb;
            // MySQL reads the table of a single-table statement by ranges.
            if matches!(row.access_type, "const" | "ref") {
                row.access_type = "range";
                row.note("Using where");
            }
        }
        for target in targets {
            let is_target = |row: &TableRow| row.table_id == Some(target.table.id) && row.select_type != verb;
            if let Some(position) = rows.iter().position(|row| is_target(row)) {
                rows[position].select_type = verb;
            }
        }
    }

    /// Adds the tables of a plan, and returns the position of the row that carries the notes on sorting and
    /// grouping. `is_top` is false for the input of a join.
    fn add(&mut self, plan: &'p PhysicalPlan, is_top: bool) -> usize {
        use PhysicalNode as N;
        checkpoint(NODE_STEPS);
        match &plan.node {
            N::PointGet(get) => {
                self.add_points(plan, &get.access, std::slice::from_ref(&get.key), &get.filter)
            }
            N::BatchPointGet(get) => self.add_points(plan, &get.access, &get.keys, &get.filter),
            N::TableReader(reader) => {
                let key = reader.access.table.primary().filter(|primary| {
                    reader.access.table.is_clustered(primary)
                        && (reader.keep_order || !reader.conditions.is_full())
                });
                let reads: Vec<_> = key.map(|key| (&**key, &reader.conditions)).into_iter().collect();
                let row = self.read(&reader.access, &reads, &reader.filter, reader.desc);
                self.push_reader(row, reader.scanned, plan.rows, reader.limit.as_ref())
            }
            N::IndexReader(reader) => {
                let reads = [(&*reader.index, &reader.conditions)];
                let mut row = self.read(&reader.access, &reads, &reader.filter, reader.desc);
                if reader.conditions.skip.is_none() {
                    row.note("Using index");
                }
                self.push_reader(row, reader.scanned, plan.rows, reader.limit.as_ref())
            }
            N::IndexLookup(reader) => {
                let row = self.read(&reader.access, &lookup_reads(reader), &reader.filter, reader.desc);
                self.push_reader(row, reader.scanned, plan.rows, reader.limit.as_ref())
            }
            N::VectorSearch(search) => {
                let reads = [(&*search.index, &AccessConditions::default())];
                let row = self.read(&search.access, &reads, &search.filter, false);
                self.push_reader(row, plan.rows, plan.rows, None)
            }
            N::MemTable(table) => {
                let row = self.read(&table.access, &[], &table.filter, false);
                self.push_reader(row, plan.rows, plan.rows, None)
            }
            N::CteRead(read) => self.add_cte(read, plan.rows),
            N::Project { input, .. } => self.add(input, is_top),
            N::Gather(gather) => self.add(&gather.input, is_top),
            N::Filter { input, predicates } => {
                let first = self.add(input, is_top);
                self.note_filter(predicates);
                first
            }
            N::HashJoin(join) => self.add_hash_join(join),
            N::LoopJoin(join) => {
                let first = self.add(&join.left, false);
                let second = self.add(&join.right, false);
                self.note_filter(&join.filter);
                self.rows[second].note("Using join buffer (Block Nested Loop)");
                first
            }
            N::IndexJoin(join) => {
                let columns = &join.outer.schema.columns;
                self.join_columns.extend(join.keys.iter().filter_map(|key| column_of(key, columns)));
                let first = self.add(&join.outer, false);
                let keys = join.keys.iter().map(|key| self.reference(key, columns)).collect();
                let saved = std::mem::replace(&mut self.lookup_keys, keys);
                self.add(&join.inner, false);
                self.lookup_keys = saved;
                self.note_filter(&join.filter);
                first
            }
            N::Apply(apply) => {
                let is_subquery = matches!(apply.kind, ApplyKind::Value(_));
                let first = self.add(&apply.outer, is_top && is_subquery);
                let outer_value = |(position, slot): &(usize, usize)| {
                    (*slot, qualified_name(apply.outer.schema.columns.get(*position)))
                };
                self.outer_values.extend(apply.bindings.iter().map(outer_value));
                if is_subquery {
                    self.add_block("DEPENDENT SUBQUERY", &apply.inner)
                } else {
                    _ = self.add_derived("DEPENDENT DERIVED", &apply.inner);
                }
                first
            }
            N::JsonTable(table) => {
                let has_input = !matches!(table.input.node, N::Values { .. });
                let first = has_input.then(|| self.add(&table.input, false));
                let alias = plan.schema.columns.last().map(|column| column.table.clone()).unwrap_or_default();
                let row = self.push(TableRow::scan(alias, Some(plan.rows / table.input.rows.max(1.0))));
                self.rows[row].note("Table function: json_table");
                first.unwrap_or(row)
            }
            _ if !is_top => self.add_derived("DERIVED", plan),
            N::Values { rows } => {
                let note = if rows.is_empty() { "Impossible WHERE" } else { "No tables used" };
                self.push(TableRow { extra: vec![note.to_owned()], ..TableRow::default() })
            }
            N::Limit { input, .. } => self.add(input, true),
            N::Window(window) => self.add(&window.input, !is_union(&window.input)),
            N::Sort { input, .. } => {
                let first = self.add(input, true);
                self.rows[first].note("Using filesort");
                first
            }
            N::Aggregate(aggregate) => {
                let start = self.rows.len();
                let is_over_union = is_union(&aggregate.input);
                let is_distinct_union = is_over_union && aggregate.calls.is_empty();
                let mut first = self.add(&aggregate.input, is_distinct_union || !is_over_union);
                if is_distinct_union {
                    first = self.add_union_result(start);
                }
                if !aggregate.group.is_empty() && !aggregate.is_streaming {
                    self.rows[first].note("Using temporary");
                }
                first
            }
            N::Union { inputs } => {
                let first = match inputs.first() {
                    Some(input) => self.add(input, true),
                    None => self.push(TableRow::default()),
                };
                inputs.iter().skip(1).for_each(|input| self.add_block("UNION", input));
                first
            }
            N::Recursion(recursion) => {
                let first = self.add(&recursion.seed, true);
                recursion.steps.iter().for_each(|step| self.add_block("UNION", step));
                first
            }
        }
    }

    fn note_filter(&mut self, filter: &[Expr]) {
        if has_conditions(filter) {
            self.note_last("Using where");
        }
    }

    /// Adds the probe side and then the build side, which MySQL shows as read into the join buffer.
    fn add_hash_join(&mut self, join: &'p HashJoin) -> usize {
        for (left, right) in &join.on {
            self.join_columns.extend(column_of(left, &join.left.schema.columns));
            self.join_columns.extend(column_of(right, &join.right.schema.columns));
        }
        let (build, probe) = join.build_and_probe();
        let first = self.add(probe, false);
        let second = self.add(build, false);
        if !join.on.is_empty() || has_conditions(&join.filter) {
            self.rows[second].note("Using where");
        }
        self.rows[second].note(if join.is_merge_join {
            "Using merge join"
        } else {
            "Using join buffer (hash join)"
        });
        first
    }

    /// Adds the step that removes the duplicates of the union whose rows begin at `start`.
    fn add_union_result(&mut self, start: usize) -> usize {
        let branches = self.rows[start..].iter().filter(|row| row.select_type == "UNION").map(|row| row.id);
        let ids: BTreeSet<u64> = branches.chain([self.block.0]).collect();
        let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
        self.last_id += 1;
        let row = TableRow::scan(format!("<union{}>", ids.join(",")), None);
        self.rows.push(TableRow { id: self.last_id, select_type: "UNION RESULT", ..row });
        self.rows.len() - 1
    }

    /// Adds a read of a common table expression. Its query is listed only once.
    fn add_cte(&mut self, read: &PhysicalCteRead, rows: f64) -> usize {
        let CteRows::All(number) = read.source else {
            let row = TableRow::scan(read.name.clone(), Some(rows));
            return self.push(TableRow { extra: vec!["Recursive".to_owned()], ..row });
        };
        let plan = self.plan;
        match (self.cte_ids.get(&number).copied(), plan.ctes.get(number)) {
            (Some(id), _) => self.push(TableRow::scan(format!("<derived{id}>"), Some(rows))),
            (None, Some(cte)) => {
                self.cte_ids.insert(number, self.last_id + 1);
                self.add_derived("DERIVED", &cte.plan)
            }
            (None, None) => self.push(TableRow::scan(read.name.clone(), Some(rows))),
        }
    }

    /// Adds a point get or a batch point get.
    fn add_points(
        &mut self,
        plan: &PhysicalPlan,
        access: &TableAccess,
        keys: &[PointKey],
        filter: &[Expr],
    ) -> usize {
        let condition = |value: &Expr| match keys {
            [_] => vec![RangeExpr::Cmp { op: RangeOp::Eq, value: value.clone() }],
            _ => vec![RangeExpr::In(Vec::new())],
        };
        let columns = keys.iter().take(1).flat_map(|key| &key.values).map(condition).collect();
        let conditions = AccessConditions { columns, ..AccessConditions::default() };
        let index = keys.first().and_then(|key| key.index.as_ref()).or(access.table.primary());
        let reads: Vec<_> = index.map(|index| (&**index, &conditions)).into_iter().collect();
        let row = self.read(access, &reads, filter, false);
        self.push_reader(row, keys.len() as f64, plan.rows, None)
    }

    /// Adds the row of a reader that scans `scanned` rows and returns `returned` of them.
    fn push_reader(
        &mut self,
        row: TableRow,
        scanned: f64,
        returned: f64,
        limit: Option<&LimitClause>,
    ) -> usize {
        // As in MySQL, a limit reduces only the estimate of a scan in key order.
        let limit = limit.and_then(LimitClause::rows_consumed).filter(|_| row.access_type == "index");
        let read = limit.filter(|_| returned >= scanned).map_or(scanned, |limit| scanned.min(limit));
        self.push(TableRow { estimate: Some((read, returned)), ..row })
    }

    /// Describes a read of ranges of keys, or a table scan if `reads` is empty.
    fn read(&self, access: &TableAccess, reads: &[KeyRanges<'_>], filter: &[Expr], desc: bool) -> TableRow {
        let table = &access.table;
        let mut row = TableRow::scan(access.alias.clone(), None);
        // A read of the past is never the target of the statement.
        row.table_id = access.as_of.is_none().then_some(table.id);
        row.partitions = self.partition_names(access);
        let mut compared = self.compared_columns(access, filter);
        for (index, conditions) in reads {
            let parts = self.used_parts(table, index, conditions);
            if !conditions.is_full() {
                compared.extend(parts.iter().map(|part| part.offset));
            }
            if !row.keys.iter().any(|(name, _)| *name == index.name) {
                row.keys.push((index.name.clone(), parts.iter().map(|part| part_bytes(table, part)).sum()));
            }
        }
        let is_possible = |index: &IndexInfo| {
            let is_compared = if index.kind.is_btree() {
                index.columns.first().is_some_and(|part| compared.contains(&part.offset))
            } else {
                reads.iter().any(|(read, _)| read.id == index.id)
            };
            index.state.is_public() && !index.invisible && is_compared
        };
        let possible = table.indexes.iter().filter(|index| is_possible(index));
        row.possible_keys = possible.map(|index| index.name.clone()).collect();
        match reads {
            [] => {}
            [(index, conditions)] if conditions.search.is_some() => {
                row.access_type = "fulltext";
                row.refs = vec!["const".to_owned()];
                row.keys = vec![(index.name.clone(), 0)];
                if !row.possible_keys.contains(&index.name) {
                    row.possible_keys.push(index.name.clone());
                }
                row.note("Using where");
                row.note("Ft_hints: sorted");
            }
            [(index, conditions)] => (row.access_type, row.refs) = self.access_type(index, conditions),
            _ if row.keys.len() == 1 => row.access_type = "range",
            _ => {
                let names: Vec<&str> = row.keys.iter().map(|(name, _)| name.as_str()).collect();
                let note = format!("Using sort_union({})", names.join(","));
                row.access_type = "index_merge";
                row.extra = vec![note];
            }
        }
        if has_conditions(filter) || row.access_type == "range" {
            row.note("Using where");
        }
        if let Some(as_of) = &access.as_of {
            row.note(&format!("As of '{}'", as_of.time));
        }
        if desc {
            row.note("Backward index scan");
        }
        if let Some(skip) = reads.first().and_then(|(_, conditions)| conditions.skip.as_ref()) {
            let reads_all = skip.reads.iter().any(|read| read.rows == SkipRows::All);
            row.note(if reads_all { "Using index for skip scan" } else { "Using index for group-by" });
        }
        row
    }

    /// Returns the `type` and `ref` columns for a read of one key.
    fn access_type(&self, index: &IndexInfo, conditions: &AccessConditions) -> (&'static str, Vec<String>) {
        if conditions.is_full() {
            return ("index", Vec::new());
        }
        let mut is_unique = index.unique;
        let mut point = |column: &Vec<RangeExpr>| match column.as_slice() {
            [RangeExpr::Cmp { op: RangeOp::Eq, value }] => Some(self.reference(value, &[])),
            [RangeExpr::In(values)] if values.len() == 1 => Some(self.reference(&values[0], &[])),
            [RangeExpr::Cmp { op: RangeOp::NullEq, .. } | RangeExpr::IsNull] => {
                is_unique = false;
                Some("const".to_owned())
            }
            _ => None,
        };
        let points: Vec<String> = conditions.columns.iter().map_while(&mut point).collect();
        let is_range = points.len() < conditions.columns.len()
            || conditions.skip.is_some()
            || !conditions.alternatives.is_empty();
        let refs = match conditions.keys {
            Some(_) => [self.lookup_keys.clone(), points].concat(),
            None if is_range => return ("range", Vec::new()),
            None => points,
        };
        if !(is_unique && refs.len() >= index.columns.len()) {
            ("ref", refs)
        } else if refs.iter().all(|entry| entry == "const") {
            ("const", refs)
        } else {
            ("eq_ref", refs)
        }
    }

    /// Returns the key parts that the conditions restrict, or all parts for a full scan. The key of a
    /// secondary index continues with the primary key.
    fn used_parts<'t>(
        &self,
        table: &'t TableInfo,
        index: &'t IndexInfo,
        conditions: &AccessConditions,
    ) -> Vec<&'t IndexColumnInfo> {
        let count = match (&conditions.keys, &conditions.skip) {
            _ if conditions.is_full() => index.columns.len(),
            (Some(_), _) => self.lookup_keys.len() + conditions.columns.len(),
            (_, Some(skip)) => {
                skip.prefix_len + skip.reads.iter().map(|read| read.columns.len()).max().unwrap_or(0)
            }
            _ => conditions.alternatives.iter().map(Vec::len).fold(conditions.columns.len(), usize::max),
        };
        let primary =
            table.primary().filter(|_| !index.primary).into_iter().flat_map(|primary| &primary.columns);
        index.columns.iter().chain(primary).take(count).collect()
    }

    /// Returns the offsets of the columns that a join or the reader's filter compares in a way that an index
    /// could serve.
    fn compared_columns(&self, access: &TableAccess, filter: &[Expr]) -> BTreeSet<usize> {
        let joined = self.join_columns.iter().filter(|column| column.table == access.alias);
        let mut offsets: BTreeSet<usize> = joined
            .filter_map(|joined| {
                access.table.columns.iter().position(|column| column.name == joined.org_name)
            })
            .collect();
        for condition in filter {
            condition.visit(&mut |part| match part.function_name() {
                Some("and" | "or") => true,
                Some("=" | "<=>" | "<" | "<=" | ">" | ">=" | "in" | "between" | "is_null") => {
                    let mut operands = part.args().iter().filter(|operand| !operand.columns().is_empty());
                    if let (Some(Expr::Column { index, .. }), None) = (operands.next(), operands.next()) {
                        offsets.extend(access.offsets.get(*index));
                    }
                    false
                }
                _ => false,
            });
        }
        offsets
    }

    /// Returns the `ref` entry for a key value over `columns`.
    fn reference(&self, value: &Expr, columns: &[OutputColumn]) -> String {
        let mut entry = "const".to_owned();
        value.visit(&mut |part| {
            match part {
                Expr::Column { index, .. } => entry = qualified_name(columns.get(*index)),
                Expr::Param { index, .. } => {
                    self.outer_values.get(index).into_iter().for_each(|name| entry.clone_from(name))
                }
                Expr::Literal { .. } | Expr::Call(_) => {}
            }
            true
        });
        if matches!(value, Expr::Call(_)) && entry != "const" { "func".to_owned() } else { entry }
    }

    fn partition_names(&self, access: &TableAccess) -> String {
        let names = |partition: &PartitionInfo| match partition.subpartitions.as_slice() {
            [] => vec![partition.name.clone()],
            parts => parts.iter().map(|sub| format!("{}_{}", partition.name, sub.name)).collect(),
        };
        match (self.partitions)(access) {
            Some(list) if list == "none" => String::new(),
            Some(list) if list != "all" => list,
            _ => {
                let all = access.table.partitioning.iter().flat_map(|partitioning| &partitioning.partitions);
                all.flat_map(names).collect::<Vec<_>>().join(",")
            }
        }
    }
}

/// An index, which may be the primary key, and the ranges that are read from it.
type KeyRanges<'p> = (&'p IndexInfo, &'p AccessConditions);

/// Returns the ranges of an index lookup, including those of an index merge.
fn lookup_reads(reader: &IndexLookup) -> Vec<KeyRanges<'_>> {
    let merged = reader.merged_reads.iter().filter_map(|read| {
        let index = read.index.as_ref().or(reader.access.table.primary())?;
        Some((&**index, &read.conditions))
    });
    std::iter::once((&*reader.index, &reader.conditions)).chain(merged).collect()
}

/// Returns whether a filter has conditions other than the runtime filters of hash joins.
fn has_conditions(filter: &[Expr]) -> bool {
    filter.iter().any(|condition| condition.function_name() != Some("in_key_set"))
}

fn is_union(plan: &PhysicalPlan) -> bool {
    match &plan.node {
        PhysicalNode::Project { input, .. } | PhysicalNode::Filter { input, .. } => is_union(input),
        node => matches!(node, PhysicalNode::Union { .. }),
    }
}

fn column_of<'c>(expr: &Expr, columns: &'c [OutputColumn]) -> Option<&'c OutputColumn> {
    if let Expr::Column { index, .. } = expr { columns.get(*index) } else { None }
}

/// Returns `database.alias.column`, or `func` for a computed column.
fn qualified_name(column: Option<&OutputColumn>) -> String {
    match column.filter(|column| !column.table.is_empty()) {
        Some(column) if column.db.is_empty() => format!("{}.{}", column.table, column.name),
        Some(column) => format!("{}.{}.{}", column.db, column.table, column.name),
        None => "func".to_owned(),
    }
}

/// Returns the contribution of a key part to `key_len`.
fn part_bytes(table: &TableInfo, part: &IndexColumnInfo) -> u32 {
    let column = &table.columns[part.offset];
    value_bytes(column.key_type(), part.prefix) + u32::from(!column.ty.not_null)
}

/// Returns the size of a value in MySQL's key format.
fn value_bytes(ty: &FieldType, prefix: Option<u32>) -> u32 {
    match ty.storage_bytes() {
        Some(bytes) => bytes,
        // A bounding rectangle and its length.
        None if ty.is_geometry() => 34,
        // A value of variable length has a two-byte length prefix. No key is longer than 65,535 characters.
        None => {
            let chars = prefix.unwrap_or(ty.flen).min(u32::from(u16::MAX));
            chars * ty.collation.charset().char_bytes_max() + if ty.tp == MysqlType::Char { 0 } else { 2 }
        }
    }
}
