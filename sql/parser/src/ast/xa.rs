//! XA statements (MySQL manual, "XA Transaction SQL Statements").

/// The identifier of an XA transaction branch: `gtrid [, bqual [, formatID]]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Xid {
    /// The global transaction identifier, of at most 64 bytes.
    pub gtrid: Vec<u8>,
    /// The branch qualifier, of at most 64 bytes.
    pub bqual: Vec<u8>,
    pub format_id: i64,
}

/// The option of `XA START`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum XaStartOption {
    Join,
    Resume,
}

/// An XA statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Xa {
    /// `XA {START | BEGIN} xid [JOIN | RESUME]`
    Start { xid: Xid, option: Option<XaStartOption> },
    /// `XA END xid [SUSPEND [FOR MIGRATE]]`
    End { xid: Xid, suspend: bool },
    /// `XA PREPARE xid`
    Prepare(Xid),
    /// `XA COMMIT xid [ONE PHASE]`
    Commit { xid: Xid, one_phase: bool },
    /// `XA ROLLBACK xid`
    Rollback(Xid),
    /// `XA RECOVER [CONVERT XID]`
    Recover { convert_xid: bool },
}
