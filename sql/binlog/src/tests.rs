//! Compares the encodings with events that MySQL 9.7 has written.

use std::sync::Arc;

use mysql_common::binlog::BinlogFile;
use mysql_common::binlog::consts::BinlogVersion;
use mysql_common::binlog::events::EventData;
use rutile_schema::model::{
    ColumnId, ColumnInfo, HandleKind, IndexColumnInfo, IndexId, IndexInfo, SchemaState, TableId, TableInfo,
    TableKind,
};
use rutile_schema::system_schema;
use rutile_types::gtid::GtidSet;
use rutile_types::json::{self, Json};
use rutile_types::{Collation, Datum, Decimal, Duration, FieldType, MysqlType as T, Time};

use crate::{Event, EventWriter, Gtid, Query, RowChange, TableMap, dump, events, kind};

/// Returns one of MySQL's events.
fn mysql(name: &str) -> Event<'static> {
    let mut lines = include_str!("mysql_events.txt").lines();
    let digits = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap();
    let event =
        Event::parse(hex::decode(digits.replace("..", &"61".repeat(70_000))).unwrap().leak()).unwrap();
    assert!(event.has_valid_checksum(), "{name}");
    event
}

/// Returns a table whose column names are single letters. A key part is a column offset and a prefix length.
fn table(name: &str, names: &str, types: Vec<FieldType>, key: &[(usize, Option<u32>)]) -> TableInfo {
    let columns = names.chars().zip(types).zip(0..).map(|((name, ty), id)| ColumnInfo {
        ty,
        ..system_schema::column(&format!("{name}:Int"), ColumnId(id))
    });
    let parts = key.iter().map(|&(offset, prefix)| IndexColumnInfo {
        column: ColumnId(offset as i64),
        offset,
        prefix,
        desc: false,
        multi: false,
    });
    let primary = IndexInfo {
        id: IndexId(1),
        name: "PRIMARY".into(),
        kind: rutile_schema::model::IndexKind::BTree,
        columns: parts.collect(),
        unique: true,
        primary: true,
        invisible: false,
        comment: String::new(),
        using: None,
        generated: false,
        covers_primary_key: false,
        state: SchemaState::Public,
    };
    TableInfo {
        id: TableId(1),
        name: name.into(),
        kind: TableKind::Base,
        columns: columns.collect(),
        indexes: if key.is_empty() { vec![] } else { vec![Arc::new(primary)] },
        handle: HandleKind::Hidden,
        collation: Collation::DEFAULT,
        comment: String::new(),
        auto_increment: 0,
        auto_increment_epoch: 0,
        original_id: None,
        checks: vec![],
        foreign_keys: vec![],
        options: vec![],
        view: None,
        partitioning: None,
        ttl: None,
        next_column_id: ColumnId(100),
        next_index_id: IndexId(2),
        create_time_ms: 0,
        version: 0,
        change: None,
        triggers: vec![],
        has_old_letter_case: false,
        has_instant_columns: false,
        is_unpublished: false,
    }
}

/// Checks the TABLE_MAP and rows event of `changes`, except for the flags of the latter.
fn assert_matches_mysql(table: &TableInfo, rows_event: &str, changes: &[RowChange<'_>]) {
    let expected_map = mysql(&format!("{}_map", table.name));
    let expected_rows = mysql(rows_event);
    let map = TableMap::new(expected_map.body()[0].into(), "fmt34", table);
    let mut writer = EventWriter::new(1, 4);
    changes.iter().for_each(|change| writer.row(&map, *change).unwrap());
    writer.end_statement();
    let bytes = writer.take();
    let [actual_map, actual_rows] = events(&bytes).collect::<Vec<_>>()[..] else { panic!("two events") };
    assert_eq!(hex::encode(actual_map.body()), hex::encode(expected_map.body()));
    assert_eq!(actual_rows.kind(), expected_rows.kind());
    assert_eq!(hex::encode(&actual_rows.body()[8..]), hex::encode(&expected_rows.body()[8..]));
}

fn decimal(text: &str) -> Decimal {
    Decimal::parse(text).unwrap()
}

#[test]
fn numbers_match_mysql() {
    let types = vec![
        FieldType::new(T::Tiny),
        FieldType::new(T::Short).with_unsigned(true),
        FieldType::new(T::Int24),
        FieldType::new(T::Long).with_unsigned(true).with_not_null(true),
        FieldType::bigint(),
        FieldType::new(T::Year),
        FieldType::new(T::Float),
        FieldType::double(),
        FieldType::decimal(65, 30),
        FieldType::decimal(5, 2),
        FieldType::new(T::Bit).with_flen(10),
        FieldType::new(T::Bit).with_flen(64),
    ];
    let table = table("n", "abcdeyfghijk", types, &[(3, None)]);
    let first = [
        Datum::Int(-128),
        Datum::UInt(65_535),
        Datum::Int(-2),
        Datum::UInt(7),
        Datum::Int(i64::MIN),
        Datum::UInt(2155),
        Datum::Double(1.5),
        Datum::Double(-2.25),
        decimal("-12345678901234567890123456789012345.123456789012345678901234567891").into(),
        decimal("0.5").into(),
        Datum::UInt(513),
        Datum::UInt(u64::MAX - 1),
    ];
    let before = [
        Datum::Null,
        Datum::UInt(0),
        Datum::Int(0),
        Datum::UInt(8),
        Datum::Int(0),
        Datum::UInt(0),
        Datum::Double(0.0),
        Datum::Double(0.0),
        Decimal::ZERO.into(),
        decimal("-999.99").into(),
        Datum::UInt(0),
        Datum::Null,
    ];
    let mut after = before.clone();
    after[0] = Datum::Int(1);
    assert_matches_mysql(&table, "n_insert", &[RowChange::Insert(&first), RowChange::Insert(&before)]);
    assert_matches_mysql(&table, "n_update", &[RowChange::Update { before: &before, after: &after }]);
    assert_matches_mysql(&table, "n_delete", &[RowChange::Delete(&after)]);
}

#[test]
fn dates_and_times_match_mysql() {
    let mut types = vec![FieldType::date()];
    types.extend([0, 2, 3, 6].map(FieldType::time));
    types.extend([0, 3].map(FieldType::datetime));
    types.extend([0, 6].map(FieldType::timestamp));
    let row = |date: Time, times: [i64; 4], datetimes: [Time; 4]| -> Vec<Datum> {
        let times = times.map(|micros| Datum::Duration(Duration(micros)));
        [Datum::Time(date)].into_iter().chain(times).chain(datetimes.map(Datum::Time)).collect()
    };
    let datetimes = [
        Time::datetime(2024, 2, 29, 13, 14, 15, 0),
        Time::datetime(2024, 0, 0, 1, 2, 3, 456_000),
        Time::datetime(2038, 1, 19, 3, 14, 7, 0),
        Time::datetime(1970, 1, 1, 0, 0, 1, 2),
    ];
    let first =
        row(Time::date(9999, 12, 31), [-3_020_399_000_000, -1_100_000, -3_723_456_000, -1], datetimes);
    let second = row(Time::ZERO, [43_200_000_000, 1_100_000, -1_000_000, 3_723_456_789], [Time::ZERO; 4]);
    let changes = [RowChange::Insert(&first), RowChange::Insert(&second)];
    assert_matches_mysql(&table("t", "abcdefghi", types, &[]), "t_insert", &changes);
}

#[test]
fn strings_match_mysql() {
    let text = |tp, collation| FieldType::new(tp).with_collation(Collation::from_name(collation).unwrap());
    let utf8 = "utf8mb4_0900_ai_ci";
    let latin1 = "latin1_swedish_ci";
    let utf16 = "utf16_general_ci";
    let types = vec![
        text(T::Char, utf8).with_flen(3).with_not_null(true),
        text(T::Char, utf8).with_flen(255),
        FieldType::new(T::Char).with_flen(4),
        text(T::Varchar, latin1).with_flen(10),
        text(T::Varchar, utf8).with_flen(100).with_not_null(true),
        text(T::TinyBlob, "gbk_chinese_ci"),
        FieldType::new(T::Blob),
        text(T::MediumBlob, utf16),
        FieldType::new(T::LongBlob),
        text(T::Enum, latin1).with_elems(["a", "é"].map(String::from)),
        text(T::Set, utf8).with_elems(["x", "y", "z"].map(String::from)),
        FieldType::new(T::Vector).with_flen(8),
        text(T::Char, utf16).with_flen(2),
        FieldType::bigint(),
        FieldType::bigint(),
    ];
    let mut table = table("s", "abcdefghijklmno", types, &[(4, Some(5)), (0, None)]);
    table.columns[12].invisible = true;
    table.columns[13].hidden = true;
    table.columns[14].state = SchemaState::WriteOnly;
    let row = [
        "a ".into(),
        "é".into(),
        Datum::Bytes(b"a\0\0\0".to_vec()),
        "é".into(),
        "vé ".into(),
        "中".into(),
        Datum::Bytes(vec![0, 0xff]),
        "é".into(),
        Datum::Bytes(vec![]),
        Datum::UInt(2),
        Datum::UInt(5),
        Datum::Bytes([1f32, 2f32].map(f32::to_le_bytes).concat()),
        "a".into(),
        Datum::Int(1),
        Datum::Int(2),
    ];
    assert_matches_mysql(&table, "s_insert", &[RowChange::Insert(&row)]);
}

#[test]
fn json_matches_mysql() {
    let table = table("j", "a", vec![FieldType::new(T::Json)], &[]);
    let row = |document: Json| [Datum::Bytes(document.to_bytes())];
    let parse = |text: &str| json::parse(text).unwrap();
    let mut elements = ["1", "-40000", "0", "1.5", "true", "null", "\"x\""].map(parse);
    elements[2] = Json::UInt(5_000_000_000);
    let object = Json::object(vec![
        ("bb".into(), Json::Array(elements.into())),
        ("a".into(), parse("{}")),
        ("c".into(), Json::UInt(u64::MAX)),
    ]);
    let opaque = Json::Array(vec![
        Json::UInt(1),
        Json::Decimal(decimal("1.50")),
        Json::Decimal(decimal("0.05")),
        Json::Date(Time::date(2024, 2, 29)),
        Json::DateTime(Time::datetime(2024, 2, 29, 1, 2, 3, 500_000)),
        Json::Time(Duration(-3_723_500_000)),
        Json::Opaque(15, vec![0xff]),
        Json::UInt(70_000),
    ]);
    let rows = [object, parse("false"), parse("7"), opaque].map(row);
    assert_matches_mysql(&table, "j_insert", &rows.each_ref().map(|row| RowChange::Insert(row)));
    let large = row(Json::Array(vec![Json::String("a".repeat(70_000)), parse("70000"), parse("[1]")]));
    assert_matches_mysql(&table, "j_insert_large", &[RowChange::Insert(&large)]);
}

#[test]
fn file_header_and_dump_events_match_mysql() {
    let format = mysql("format_description");
    let previous = mysql("previous_gtids");
    assert!(previous.info().ends_with(":1-16,\n3e11fa47-71ca-11e1-9e33-c80aa9429562:tag:2"));
    let mut writer = EventWriter::new(1, 0);
    writer.set_time(format.time());
    writer.file_header("9.7.4-2", &GtidSet::parse(&previous.info()).unwrap());
    let file = writer.take();
    let header: Vec<_> = events(&file[4..]).collect();
    assert_eq!(dump::mid_file_format_description(header[0]), format.bytes());
    assert_eq!(header[1].bytes(), previous.bytes());
    assert_eq!(dump::artificial_rotate(1, "binlog.000002", 127, true), mysql("artificial_rotate").bytes());
    assert_eq!(dump::heartbeat(1, "binlog.000002", 243), mysql("heartbeat").bytes());
    assert_eq!(dump::heartbeat_v2(1, "binlog.000002", 243), mysql("heartbeat_v2").bytes());
}

#[test]
fn query_matches_mysql() {
    let query = Query { database: "fmt34", server_collation: 255, ..Query::new("BEGIN") };
    // The connection ID differs.
    assert_eq!(query.encode()[4..], mysql("begin").body()[4..]);
}

#[test]
fn events_are_described_as_in_mysql() {
    let describe = |name| format!("{} {}", mysql(name).type_name(), mysql(name).info());
    assert_eq!(describe("format_description"), "Format_desc Server ver: 9.7.4-2, Binlog ver: 4");
    assert_eq!(describe("gtid"), "Gtid SET @@SESSION.GTID_NEXT= '0a43bff1-01bd-11f2-82f1-02fc00000001:3'");
    assert_eq!(describe("begin"), "Query BEGIN");
    assert_eq!(describe("n_map"), "Table_map table_id: 106 (fmt34.n)");
    assert_eq!(describe("n_insert"), "Write_rows table_id: 106 flags: STMT_END_F");
    assert_eq!(describe("artificial_rotate"), "Rotate binlog.000002;pos=127");
}

#[test]
fn rebased_transaction_is_read_by_another_parser() {
    let map = TableMap::new(7, "d", &table("t", "a", vec![FieldType::bigint()], &[]));
    let gtid = Gtid { source: [1; 16], number: 5, sequence_number: 1, ..Gtid::default() };
    let mut spilled = EventWriter::new(1, 0);
    spilled.gtid(&gtid);
    spilled.begin();
    assert!(spilled.row(&map, RowChange::Insert(&["text".into()])).is_err());
    (0..2000).for_each(|value| spilled.row(&map, RowChange::Insert(&[Datum::Int(value)])).unwrap());
    spilled.xid(5);
    let transaction = spilled.take();

    let mut writer = EventWriter::new(1, 0);
    writer.file_header("8.4.6", &GtidSet::default());
    let consumed = writer.append(&transaction[..1000]);
    assert_eq!(consumed + writer.append(&transaction[consumed..]), transaction.len());
    writer.rotate("binlog.000002");
    let file = writer.take();

    let mut position = 4;
    for event in events(&file[4..]) {
        position += event.bytes().len();
        assert!(event.has_valid_checksum() && event.next_position() as usize == position);
    }
    let rows_events = events(&transaction).filter(|event| event.kind() == kind::WRITE_ROWS);
    let infos: Vec<_> = rows_events.map(Event::info).collect();
    assert_eq!(infos, ["table_id: 7", "table_id: 7", "table_id: 7 flags: STMT_END_F"]);

    let mut parser = BinlogFile::new(BinlogVersion::Version4, &file[..]).unwrap();
    let mut rows = 0;
    let mut length = 0;
    while let Some(event) = parser.next() {
        let event = event.unwrap();
        match event.read_data().unwrap() {
            Some(EventData::GtidEvent(gtid)) => length = gtid.tx_length(),
            Some(EventData::RowsEvent(data)) => {
                rows += data.rows(parser.reader().get_tme(7).unwrap()).filter(Result::is_ok).count();
            }
            _ => {}
        }
    }
    assert_eq!((rows, length), (2000, transaction.len() as u64));
}

#[test]
fn positions_wrap_around_at_4_gib() {
    let start = u32::MAX - 10;
    let mut writer = EventWriter::new(1, u64::from(start));
    (0..3).for_each(|xid| writer.xid(xid));
    let bytes = writer.take();
    assert_eq!((events(&bytes).count(), writer.position()), (3, u64::from(start) + bytes.len() as u64));
    let mut position = start;
    for event in events(&bytes) {
        position = position.wrapping_add(event.bytes().len() as u32);
        assert!(event.has_valid_checksum() && event.next_position() == position);
    }
}
