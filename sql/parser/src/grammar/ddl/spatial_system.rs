//! Parses CREATE and DROP SPATIAL REFERENCE SYSTEM.

use rutile_error::{Error, Result};
use rutile_types::geometry::SrsDefinition;

use crate::ast::{SrsAction, SrsStatement, Statement};
use crate::grammar::cursor::Parser;

/// The attributes of a definition, with their maximum lengths in characters.
const ATTRIBUTES: [(&str, usize); 4] =
    [("NAME", 80), ("DEFINITION", 4096), ("ORGANIZATION", 256), ("DESCRIPTION", 2048)];

impl Parser<'_> {
    /// Parses the rest of CREATE [OR REPLACE] SPATIAL REFERENCE SYSTEM.
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or fails if the SRID or an attribute is invalid, missing or repeated.
    pub fn create_spatial_system(&mut self, or_replace: bool) -> Result<Statement> {
        let is_conditional = !or_replace && self.eat_if_not_exists()?;
        let srid = self.unsigned()?;
        let mut values = ATTRIBUTES.map(|_| None);
        let mut organization_id = 0;
        while let Some(position) = ATTRIBUTES.iter().position(|(attribute, _)| self.is_kw(attribute)) {
            let (attribute, chars_max) = ATTRIBUTES[position];
            self.bump();
            let value = self.string()?;
            check_attribute(attribute, &value, chars_max)?;
            if values[position].replace(value).is_some() {
                return Err(Error::SrsAttributeRepeated { attribute });
            }
            if attribute == "ORGANIZATION" {
                self.expect_kws(&["IDENTIFIED", "BY"])?;
                organization_id = self.unsigned()?;
            }
        }
        let command = SrsStatement::create_command(or_replace);
        let srid = modifiable_srid(srid, command)?;
        let organization_id = in_range(organization_id, "IDENTIFIED BY", command)?;
        let [name, wkt, organization, description] = values;
        let definition = SrsDefinition {
            name: name.ok_or(Error::SrsAttributeMissing { attribute: "NAME" })?,
            wkt: wkt.ok_or(Error::SrsAttributeMissing { attribute: "DEFINITION" })?,
            organization: organization.map(|name| (name, organization_id)),
            description,
        };
        let action = SrsAction::Create { or_replace, definition };
        Ok(Statement::SpatialSystem(Box::new(SrsStatement { srid, is_conditional, action })))
    }

    /// Parses the rest of DROP SPATIAL REFERENCE SYSTEM.
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or fails if the SRID is invalid.
    pub fn drop_spatial_system(&mut self) -> Result<Statement> {
        let is_conditional = self.eat_if_exists()?;
        let srid = modifiable_srid(self.unsigned()?, SrsStatement::DROP_COMMAND)?;
        Ok(Statement::SpatialSystem(Box::new(SrsStatement { srid, is_conditional, action: SrsAction::Drop })))
    }
}

fn in_range(number: u64, kind: &'static str, command: &str) -> Result<u32> {
    u32::try_from(number).map_err(|_| Error::ValueOutOfRange { kind, expression: command.to_owned() })
}

fn modifiable_srid(number: u64, command: &str) -> Result<u32> {
    if number == 0 { Err(Error::SridZeroNotModifiable) } else { in_range(number, "SRID", command) }
}

fn check_attribute(attribute: &'static str, value: &str, chars_max: usize) -> Result<()> {
    let is_space = |c: char| c.is_ascii_whitespace();
    let is_badly_spaced = value.is_empty() || value.starts_with(is_space) || value.ends_with(is_space);
    Err(match attribute {
        _ if value.contains('\n') => Error::IncorrectValue {
            kind: "argument contains not-allowed LF".to_owned(),
            value: value.to_owned(),
        },
        "NAME" if is_badly_spaced => Error::SrsNameInvalid,
        "ORGANIZATION" if is_badly_spaced => Error::SrsOrganizationInvalid,
        _ if value.contains(|c: char| c.is_ascii_control()) => Error::SrsAttributeCharacter { attribute },
        _ if value.chars().count() > chars_max => Error::SrsAttributeTooLong { attribute, chars_max },
        _ => return Ok(()),
    })
}
