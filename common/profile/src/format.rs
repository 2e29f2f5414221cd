//! pprof's file format: the message `Profile` of `profile.proto` (<https://github.com/google/pprof>),
//! compressed with gzip. Only the fields that Rutile writes are declared.

use std::collections::HashMap;
use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;

use crate::{Kind, Profile};

/// The id of the only mapping, which tells pprof that it need not look for the executable.
const MAPPING_ID: u64 = 1;

/// In all messages, a text is given by its position in `string_table`.
#[derive(Message)]
struct ProfileMessage {
    #[prost(message, repeated, tag = "1")]
    sample_type: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    sample: Vec<SampleMessage>,
    #[prost(message, repeated, tag = "3")]
    mapping: Vec<Mapping>,
    #[prost(message, repeated, tag = "4")]
    location: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    function: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    string_table: Vec<String>,
    #[prost(uint64, tag = "9")]
    time_nanos: u64,
    #[prost(uint64, tag = "10")]
    duration_nanos: u64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<ValueType>,
    #[prost(uint64, tag = "12")]
    period: u64,
}

#[derive(Message)]
struct ValueType {
    #[prost(uint64, tag = "1")]
    name: u64,
    #[prost(uint64, tag = "2")]
    unit: u64,
}

#[derive(Message)]
struct SampleMessage {
    #[prost(uint64, repeated, tag = "1")]
    location_id: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    value: Vec<u64>,
    #[prost(message, optional, tag = "3")]
    label: Option<Label>,
}

#[derive(Message)]
struct Label {
    #[prost(uint64, tag = "1")]
    key: u64,
    #[prost(uint64, tag = "2")]
    text: u64,
}

#[derive(Message)]
struct Mapping {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "5")]
    filename: u64,
    #[prost(bool, tag = "7")]
    has_functions: bool,
}

#[derive(Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    mapping_id: u64,
    #[prost(message, optional, tag = "4")]
    line: Option<Line>,
}

#[derive(Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function_id: u64,
}

#[derive(Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    name: u64,
}

/// Numbers distinct texts from zero, in the order of their first use.
#[derive(Default)]
struct Numbering<'a> {
    texts: Vec<&'a str>,
    numbers: HashMap<&'a str, u64>,
}

impl<'a> Numbering<'a> {
    fn number(&mut self, text: &'a str) -> u64 {
        *self.numbers.entry(text).or_insert_with(|| {
            self.texts.push(text);
            self.texts.len() as u64 - 1
        })
    }
}

impl Profile {
    /// Returns the profile as a file for `go tool pprof`. Its sample types have the names that Go uses.
    #[must_use]
    pub fn to_pprof(&self) -> Vec<u8> {
        let mut strings = Numbering::default();
        // The format reserves the first position for the empty string.
        strings.number("");
        let (count_name, value_name, unit) = match self.kind {
            Kind::Cpu => ("samples", "cpu", "nanoseconds"),
            Kind::Heap => ("inuse_objects", "inuse_space", "bytes"),
        };
        let mut value_type =
            |name, unit| ValueType { name: strings.number(name), unit: strings.number(unit) };
        let mut message = ProfileMessage {
            sample_type: vec![value_type(count_name, "count"), value_type(value_name, unit)],
            period_type: Some(value_type(value_name, unit)),
            period: self.period,
            time_nanos: self.started_at_ms * 1_000_000,
            duration_nanos: self.duration.as_nanos() as u64,
            mapping: vec![Mapping {
                id: MAPPING_ID,
                filename: strings.number("rutile"),
                has_functions: true,
            }],
            ..ProfileMessage::default()
        };
        // Each function has one location with the same id. Ids start at 1.
        let mut functions = Numbering::default();
        for sample in &self.samples {
            let label = |thread| Label { key: strings.number("thread"), text: strings.number(thread) };
            message.sample.push(SampleMessage {
                location_id: sample.stack.iter().map(|name| functions.number(name) + 1).collect(),
                value: vec![sample.count, sample.value],
                label: sample.thread.as_deref().map(label),
            });
        }
        for (id, name) in (1..).zip(functions.texts) {
            message.function.push(Function { id, name: strings.number(name) });
            message.location.push(Location {
                id,
                mapping_id: MAPPING_ID,
                line: Some(Line { function_id: id }),
            });
        }
        message.string_table = strings.texts.into_iter().map(str::to_owned).collect();

        let mut file = GzEncoder::new(Vec::new(), Compression::fast());
        file.write_all(&message.encode_to_vec()).and_then(|()| file.finish()).expect("memory takes any write")
    }
}
