//! Grammar of CREATE EVENT and ALTER EVENT.

use rutile_error::{Error, Result};

use crate::ast::{
    AccountRef, AlterEvent, BodyKind, CreateEvent, EventSchedule, EventStatus, Expr, ProgramBody, Statement,
};
use crate::grammar::cursor::Parser;

impl Parser<'_> {
    /// Parses the rest of `CREATE EVENT`, after the keyword.
    pub(crate) fn create_event(&mut self, definer: Option<AccountRef>) -> Result<Statement> {
        let if_not_exists = self.eat_if_not_exists()?;
        let name = self.program_name()?;
        self.expect_kws(&["ON", "SCHEDULE"])?;
        Ok(Statement::CreateEvent(Box::new(CreateEvent {
            definer,
            if_not_exists,
            name,
            schedule: self.event_schedule()?,
            preserve: self.event_preserve()?.unwrap_or(false),
            status: self.event_status()?.unwrap_or(EventStatus::Enabled),
            comment: self.event_comment()?.unwrap_or_default(),
            body: self.event_body()?.ok_or_else(|| self.error())?,
        })))
    }

    /// Parses the rest of `ALTER EVENT`, after the keyword.
    pub(crate) fn alter_event(&mut self, definer: Option<AccountRef>) -> Result<Statement> {
        let name = self.program_name()?;
        let name_end = self.prev_end;
        let alter = AlterEvent {
            definer,
            name,
            schedule: self.eat_kws(&["ON", "SCHEDULE"]).then(|| self.event_schedule()).transpose()?,
            preserve: self.event_preserve()?,
            rename: self.eat_kws(&["RENAME", "TO"]).then(|| self.program_name()).transpose()?,
            status: self.event_status()?,
            comment: self.event_comment()?,
            body: self.event_body()?,
        };
        // At least one clause is required.
        if self.prev_end == name_end { Err(self.error()) } else { Ok(Statement::AlterEvent(Box::new(alter))) }
    }

    /// `AT time | EVERY quantity unit [STARTS time] [ENDS time]`
    fn event_schedule(&mut self) -> Result<EventSchedule> {
        if let Some(time) = self.event_time("AT")? {
            return Ok(EventSchedule::At(time));
        }
        self.expect_kw("EVERY")?;
        Ok(EventSchedule::Every {
            quantity: Box::new(self.expr()?),
            unit: self.interval_unit()?,
            starts: self.event_time("STARTS")?,
            ends: self.event_time("ENDS")?,
        })
    }

    /// `[keyword time]`
    fn event_time(&mut self, keyword: &'static str) -> Result<Option<Box<Expr>>> {
        self.eat_kw(keyword).then(|| self.expr().map(Box::new)).transpose()
    }

    /// `[ON COMPLETION [NOT] PRESERVE]`
    fn event_preserve(&mut self) -> Result<Option<bool>> {
        if !self.eat_kws(&["ON", "COMPLETION"]) {
            return Ok(None);
        }
        let preserve = !self.eat_kw("NOT");
        self.expect_kw("PRESERVE")?;
        Ok(Some(preserve))
    }

    /// `[ENABLE | DISABLE [ON {REPLICA | SLAVE}]]`
    fn event_status(&mut self) -> Result<Option<EventStatus>> {
        Ok(match self.eat_any(&["ENABLE", "DISABLE"]) {
            None => None,
            Some("ENABLE") => Some(EventStatus::Enabled),
            Some(_) if self.eat_kw("ON") => {
                self.eat_any(&["REPLICA", "SLAVE"]).ok_or_else(|| self.error())?;
                Some(EventStatus::DisabledOnReplica)
            }
            Some(_) => Some(EventStatus::Disabled),
        })
    }

    /// `[COMMENT string]`
    fn event_comment(&mut self) -> Result<Option<String>> {
        self.eat_kw("COMMENT").then(|| self.catalog_string()).transpose()
    }

    /// `[DO body]`
    fn event_body(&mut self) -> Result<Option<ProgramBody>> {
        if !self.eat_kw("DO") {
            return Ok(None);
        }
        if self.program.is_some() {
            return Err(Error::EventRecursion);
        }
        self.program_body(BodyKind::Event).map(Some)
    }
}
