//! Parses SPLIT TABLE and SHOW TABLE … REGIONS, whose syntax is TiDB's.

use rutile_error::Result;

use super::cursor::Parser;
use crate::ast::{RegionScope, ShowTarget, SplitPoints, SplitTable, Statement};
use crate::lexer::Tok;

impl Parser<'_> {
    /// Parses SPLIT TABLE.
    pub fn split_table(&mut self) -> Result<Statement> {
        self.bump();
        self.eat_kws(&["REGION", "FOR"]);
        self.eat_kw("PARTITION");
        self.expect_kw("TABLE")?;
        let scope = self.region_scope()?;
        let points = if self.eat_kw("BY") {
            SplitPoints::By(self.comma_list(|parser| parser.paren_list(Self::expr))?)
        } else {
            self.expect_kw("BETWEEN")?;
            let lower = self.paren_list(Self::expr)?;
            self.expect_kw("AND")?;
            let upper = self.paren_list(Self::expr)?;
            self.expect_kw("REGIONS")?;
            SplitPoints::Between { lower, upper, regions: self.unsigned()? }
        };
        Ok(Statement::SplitTable(Box::new(SplitTable { scope, points })))
    }

    /// Returns whether SHOW TABLE is followed by the keyword STATUS, rather than by a name.
    pub fn at_table_status(&self) -> bool {
        let continues_name = ["REGIONS", "PARTITION", "INDEX"].iter().any(|word| self.next_is(word));
        self.is_kw("STATUS") && !continues_name && self.peek().kind != Tok::Dot
    }

    /// Parses what follows SHOW TABLE in SHOW TABLE … REGIONS.
    pub fn show_regions(&mut self) -> Result<ShowTarget> {
        let scope = self.region_scope()?;
        self.expect_kw("REGIONS")?;
        Ok(ShowTarget::Regions(Box::new(scope)))
    }

    fn region_scope(&mut self) -> Result<RegionScope> {
        let table = self.object_name()?;
        let partitions = self.partition_names()?;
        let index = if self.eat_kw("INDEX") { Some(self.ident_any()?) } else { None };
        Ok(RegionScope { table, partitions, index })
    }
}
