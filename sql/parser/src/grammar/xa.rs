//! The rules for XA statements.

use rutile_error::Result;

use super::cursor::Parser;
use crate::ast::{Statement, Xa, XaStartOption, Xid};
use crate::lexer::Tok;

/// Maximum length of a global transaction identifier, and of a branch qualifier.
const XID_PART_BYTES_MAX: usize = 64;

impl Parser<'_> {
    /// Parses an XA statement.
    ///
    /// # Errors
    ///
    /// Returns a syntax error, also for an XID that is too long.
    pub fn xa(&mut self) -> Result<Statement> {
        self.bump();
        let xa = match self.eat_any(&["START", "BEGIN", "END", "PREPARE", "COMMIT", "ROLLBACK", "RECOVER"]) {
            Some("START" | "BEGIN") => {
                let xid = self.xid()?;
                let option = self.eat_any(&["JOIN", "RESUME"]).map(|word| match word {
                    "JOIN" => XaStartOption::Join,
                    _ => XaStartOption::Resume,
                });
                Xa::Start { xid, option }
            }
            Some("END") => {
                let xid = self.xid()?;
                let suspend = self.eat_kws(&["SUSPEND", "FOR", "MIGRATE"]) || self.eat_kw("SUSPEND");
                Xa::End { xid, suspend }
            }
            Some("PREPARE") => Xa::Prepare(self.xid()?),
            Some("COMMIT") => Xa::Commit { xid: self.xid()?, one_phase: self.eat_kws(&["ONE", "PHASE"]) },
            Some("ROLLBACK") => Xa::Rollback(self.xid()?),
            Some(_) => Xa::Recover { convert_xid: self.eat_kws(&["CONVERT", "XID"]) },
            None => return Err(self.error()),
        };
        Ok(Statement::Xa(xa))
    }

    fn xid(&mut self) -> Result<Xid> {
        let mut xid = Xid { gtrid: self.xid_part()?, bqual: Vec::new(), format_id: 1 };
        if self.eat(Tok::Comma) {
            xid.bqual = self.xid_part()?;
            if self.eat(Tok::Comma) {
                xid.format_id = i64::try_from(self.unsigned()?).map_err(|_| self.error())?;
            }
        }
        Ok(xid)
    }

    fn xid_part(&mut self) -> Result<Vec<u8>> {
        let bytes = if self.is(Tok::BitStr) || self.is(Tok::BitNum) {
            let token = self.bump();
            self.decode_bits(token)
        } else {
            self.string_bytes()?
        };
        if bytes.len() > XID_PART_BYTES_MAX { Err(self.error()) } else { Ok(bytes) }
    }
}
