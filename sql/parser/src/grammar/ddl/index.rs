//! Index definitions in CREATE TABLE, ALTER TABLE and CREATE INDEX.

use rutile_error::Result;

use crate::ast::{CreateIndex, Ident, IndexColumn, IndexDef, IndexKeyPart, IndexOptions, KeyKind, Statement};
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;

impl Parser<'_> {
    /// Consumes an optional `UNIQUE`, `FULLTEXT`, `SPATIAL` or `VECTOR`.
    pub(super) fn eat_key_kind(&mut self) -> Option<KeyKind> {
        Some(match self.eat_any(&["UNIQUE", "FULLTEXT", "SPATIAL", "VECTOR"])? {
            "UNIQUE" => KeyKind::Unique,
            "FULLTEXT" => KeyKind::Fulltext,
            "SPATIAL" => KeyKind::Spatial,
            _ => KeyKind::Vector,
        })
    }

    /// `[name] [USING …] (columns) options`
    pub(super) fn index_def(&mut self, kind: KeyKind, constraint: Option<Ident>) -> Result<IndexDef> {
        let mut options = IndexOptions::default();
        let mut name = None;
        let is_type = self.is_kw("TYPE") && self.peek().kind == Tok::Word;
        if !(self.is(Tok::LParen) || self.is_kw("USING") || is_type) {
            name = Some(self.ident()?);
        }
        self.eat_index_type(kind, &mut options)?;
        let columns = self.key_parts(kind, &mut options)?;
        self.index_options(kind, &mut options)?;
        Ok(IndexDef { kind, name: name.or(constraint), columns, options })
    }

    /// `name[(n)] | (expr)` with ASC or DESC.
    pub fn index_column(&mut self) -> Result<IndexColumn> {
        let part = if self.eat(Tok::LParen) {
            let start = self.tok.start;
            let expr = Box::new(self.expr()?);
            let text = self.text_from(start);
            self.expect(Tok::RParen)?;
            IndexKeyPart::Expr { expr, text }
        } else {
            let name = self.ident()?;
            let length = if self.eat(Tok::LParen) {
                let length = self.unsigned()?;
                self.expect(Tok::RParen)?;
                Some(length)
            } else {
                None
            };
            IndexKeyPart::Column { name, length }
        };
        let desc = self.eat_any(&["ASC", "DESC"]).map(|order| order == "DESC");
        Ok(IndexColumn { part, desc })
    }

    /// Parses `USING type`, if it follows and this kind of index has types.
    fn eat_index_type(&mut self, kind: KeyKind, options: &mut IndexOptions) -> Result<bool> {
        let has_types = !matches!(kind, KeyKind::Fulltext | KeyKind::Spatial);
        let is_given = has_types && self.eat_any(&["USING", "TYPE"]).is_some();
        if is_given {
            let is_hnsw = kind == KeyKind::Vector && self.eat_kw("HNSW");
            let using = if is_hnsw { Some("HNSW") } else { self.eat_any(&["BTREE", "HASH", "RTREE"]) };
            options.using = Some(using.ok_or_else(|| self.error())?.to_owned());
        }
        Ok(is_given)
    }

    /// Parses `VECTOR [INDEX | KEY]`, unless the word is the name of a column.
    pub(super) fn eat_vector_key(&mut self) -> bool {
        let start = self.mark();
        if self.eat_kw("VECTOR") {
            if self.eat_any(&["INDEX", "KEY"]).is_some() || self.is(Tok::LParen) {
                return true;
            }
            // The arguments of a data type are literals.
            if self.is_ident()
                && self.peek().kind == Tok::LParen
                && matches!(self.peek2().kind, Tok::Word | Tok::QuotedIdent)
            {
                return true;
            }
        }
        self.reset(start);
        false
    }

    /// Parses the list of key parts, including TiDB's `((distance_function(column)))` of a VECTOR index.
    fn key_parts(&mut self, kind: KeyKind, options: &mut IndexOptions) -> Result<Vec<IndexColumn>> {
        if kind != KeyKind::Vector || self.peek().kind != Tok::LParen {
            return self.paren_list(Self::index_column);
        }
        self.expect(Tok::LParen)?;
        self.expect(Tok::LParen)?;
        options.distance = Some(match self.ident()?.to_ascii_uppercase().as_str() {
            "VEC_COSINE_DISTANCE" => "COSINE".to_owned(),
            "VEC_L2_DISTANCE" => "EUCLIDEAN".to_owned(),
            other => return self.unsupported(&format!("VECTOR INDEX on {other}")),
        });
        let columns = self.paren_list(Self::index_column)?;
        self.expect(Tok::RParen)?;
        self.expect(Tok::RParen)?;
        Ok(columns)
    }

    /// Parses TiDB's `CLUSTERED`, if it follows. It describes every primary key.
    pub(super) fn eat_clustering(&mut self) -> Result<bool> {
        if self.is_kw("NONCLUSTERED") {
            return self.unsupported("NONCLUSTERED keys");
        }
        let start = self.tok.start;
        let is_given = self.eat_kw("CLUSTERED");
        if is_given {
            self.record_respelling(start, "");
        }
        Ok(is_given)
    }

    /// Parses an option of a VECTOR index, if one follows. MariaDB prints its name and value in quotes.
    fn eat_vector_option(&mut self, options: &mut IndexOptions) -> Result<bool> {
        // TiDB's request for a columnar replica, which the index does not need here.
        if self.eat_kw("ADD_COLUMNAR_REPLICA_ON_DEMAND") {
            return Ok(true);
        }
        let start = self.mark();
        let name = if self.is_ident() { self.ident()?.to_ascii_uppercase() } else { String::new() };
        if !matches!(name.as_str(), "M" | "DISTANCE") || !self.eat(Tok::Eq) {
            self.reset(start);
            return Ok(false);
        }
        match name.as_str() {
            "M" if self.is(Tok::Str) => {
                let at = self.tok.start;
                options.m = Some(self.string()?.parse().map_err(|_| self.error_at(at))?);
            }
            "M" => options.m = Some(self.unsigned()?),
            _ => options.distance = Some(self.ident_or_string()?.to_ascii_uppercase()),
        }
        Ok(true)
    }

    fn index_options(&mut self, kind: KeyKind, options: &mut IndexOptions) -> Result<()> {
        loop {
            if self.eat_index_type(kind, options)?
                || (kind == KeyKind::Vector && self.eat_vector_option(options)?)
                || ((kind == KeyKind::Primary || self.is_kw("NONCLUSTERED")) && self.eat_clustering()?)
            {
                continue;
            }
            match self.eat_any(&[
                "COMMENT",
                "VISIBLE",
                "INVISIBLE",
                "KEY_BLOCK_SIZE",
                "ENGINE_ATTRIBUTE",
                "SECONDARY_ENGINE_ATTRIBUTE",
            ]) {
                Some("COMMENT") => options.comment = Some(self.catalog_string()?),
                Some("VISIBLE") => options.invisible = Some(false),
                Some("INVISIBLE") => options.invisible = Some(true),
                Some("KEY_BLOCK_SIZE") => {
                    self.eat(Tok::Eq);
                    self.unsigned()?;
                }
                Some(_) => {
                    self.eat(Tok::Eq);
                    self.string()?;
                }
                None if kind == KeyKind::Fulltext && self.is_kw("WITH") && self.next_is("PARSER") => {
                    self.bump();
                    self.bump();
                    options.parser = Some(self.ident()?);
                }
                None => return Ok(()),
            }
        }
    }

    pub(super) fn create_index(&mut self) -> Result<Statement> {
        let kind = self.eat_key_kind().unwrap_or(KeyKind::Plain);
        self.expect_kw("INDEX")?;
        let if_not_exists = self.eat_kws(&["IF", "NOT", "EXISTS"]);
        let name = self.ident()?;
        let mut options = IndexOptions::default();
        self.eat_index_type(kind, &mut options)?;
        self.expect_kw("ON")?;
        let table = self.object_name()?;
        let columns = self.key_parts(kind, &mut options)?;
        self.index_options(kind, &mut options)?;
        let algorithm_and_lock = self.algorithm_and_lock()?;
        Ok(Statement::CreateIndex(CreateIndex {
            if_not_exists,
            table,
            index: IndexDef { kind, name: Some(name), columns, options },
            online: algorithm_and_lock,
        }))
    }
}
