//! Parses account management statements: users, roles and privileges.

use rutile_error::{Error, Result};

use crate::ast::{
    AccountRef, AuthOption, CreateUser, Grant, GrantLevel, ObjectName, PasswordOption, Privilege,
    ProgramKind, Revoke, SetRole, Statement, TlsRequirement, UserLimit,
};
use crate::extension::Extension;
use crate::grammar::cursor::{Parser, Secret};
use crate::lexer::Tok;

const USER_CHARS_MAX: usize = 32;
const HOST_CHARS_MAX: usize = 255;

impl Parser<'_> {
    /// `user[@host]`, `CURRENT_USER[()]` or `USER()`
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the input does not match this rule, or error 1470 for a name that is too
    /// long.
    pub fn account(&mut self) -> Result<AccountRef> {
        if self.is_kw("USER") && self.peek().kind == Tok::LParen || self.is_kw("CURRENT_USER") {
            self.bump();
            if self.eat(Tok::LParen) {
                self.expect(Tok::RParen)?;
            }
            return Ok(AccountRef { user: String::new(), host: String::new(), current: true });
        }
        let user = if self.is(Tok::Str) { self.string()? } else { self.alias()? };
        let mut host = "%".to_string();
        if self.is(Tok::UserVar) {
            let token = self.bump();
            host = self.user_var_name(token)?;
            // A lone `@` is an empty host, and a word after a space begins the next clause.
            let is_host = self.is(Tok::Str) || self.is_ident() && self.tok.start == token.end;
            if host.is_empty() && token.end - token.start == 1 && is_host {
                host = self.ident_or_string()?;
            }
        }
        for (text, what, max) in [(&user, "user name", USER_CHARS_MAX), (&host, "host name", HOST_CHARS_MAX)]
        {
            if text.chars().count() > max {
                return Err(Error::WrongStringLength { text: text.chars().take(70).collect(), what, max });
            }
        }
        Ok(AccountRef { user, host: host.to_lowercase(), current: false })
    }

    /// Parses CREATE USER or ALTER USER, starting at the USER keyword.
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or `IncorrectValue` for a password expiry interval of 0 days.
    pub fn create_user(&mut self, create: bool) -> Result<Statement> {
        self.expect_kw("USER")?;
        let if_clause = if create { self.eat_if_not_exists()? } else { self.eat_if_exists()? };
        let users = self.comma_list(|p| Ok((p.account()?, p.auth_option()?)))?;
        let mut user = CreateUser { if_clause, users, ..CreateUser::default() };
        if self.eat_kws(&["DEFAULT", "ROLE"]) {
            user.default_roles =
                Some(if create { SetRole::Roles(self.comma_list(Self::account)?) } else { self.role_set()? });
        }
        self.user_options(&mut user)?;
        Ok(if create { Statement::CreateUser(user) } else { Statement::AlterUser(user) })
    }

    fn user_options(&mut self, user: &mut CreateUser) -> Result<()> {
        if self.eat_kw("REQUIRE") {
            user.require = Some(self.requirements()?);
        }
        if self.eat_kw("WITH") {
            const LIMITS: [(&str, UserLimit); 4] = [
                ("MAX_QUERIES_PER_HOUR", UserLimit::QueriesPerHour),
                ("MAX_UPDATES_PER_HOUR", UserLimit::UpdatesPerHour),
                ("MAX_CONNECTIONS_PER_HOUR", UserLimit::ConnectionsPerHour),
                ("MAX_USER_CONNECTIONS", UserLimit::Connections),
            ];
            while let Some((_, limit)) = LIMITS.iter().find(|(name, _)| self.is_kw(name)) {
                self.bump();
                user.limits.push((*limit, self.unsigned()?));
            }
            if user.limits.is_empty() {
                return Err(self.error());
            }
        }
        loop {
            if self.eat_kw("ACCOUNT") {
                user.account_locked =
                    Some(self.eat_any(&["LOCK", "UNLOCK"]).ok_or_else(|| self.error())? == "LOCK");
            } else if let Some(option) = self.password_option()? {
                user.password_options.push(option);
            } else {
                break;
            }
        }
        if self.eat_kw("COMMENT") {
            user.comment = Some(self.string()?);
        } else if self.eat_kw("ATTRIBUTE") {
            user.attribute = Some(self.string()?);
        }
        let start = self.tok.start;
        if self.eat_kws(&["RESOURCE", "GROUP"]) {
            user.resource_group = Some(self.resource_group_name()?);
            self.record_clause(Extension::ResourceGroup, start);
        }
        Ok(())
    }

    /// `NONE | SSL | X509 | CIPHER 'c' [AND] ISSUER 'i' [AND] SUBJECT 's'`
    fn requirements(&mut self) -> Result<Vec<TlsRequirement>> {
        match self.eat_any(&["NONE", "SSL", "X509"]) {
            Some("NONE") => return Ok(Vec::new()),
            Some("SSL") => return Ok(vec![TlsRequirement::Ssl]),
            Some(_) => return Ok(vec![TlsRequirement::X509]),
            None => {}
        }
        let mut requirements = Vec::new();
        while let Some(word) = self.eat_any(&["CIPHER", "ISSUER", "SUBJECT"]) {
            let text = self.string()?;
            requirements.push(match word {
                "CIPHER" => TlsRequirement::Cipher(text),
                "ISSUER" => TlsRequirement::Issuer(text),
                _ => TlsRequirement::Subject(text),
            });
            self.eat_kw("AND");
        }
        if requirements.is_empty() { Err(self.error()) } else { Ok(requirements) }
    }

    fn password_option(&mut self) -> Result<Option<PasswordOption>> {
        if self.eat_kw("FAILED_LOGIN_ATTEMPTS") {
            return Ok(Some(PasswordOption::FailedLogins(self.unsigned()?)));
        }
        if self.eat_kw("PASSWORD_LOCK_TIME") {
            let days = if self.eat_kw("UNBOUNDED") { None } else { Some(self.unsigned()?) };
            return Ok(Some(PasswordOption::LockDays(days)));
        }
        if !self.eat_kw("PASSWORD") {
            return Ok(None);
        }
        Ok(Some(match self.eat_any(&["EXPIRE", "HISTORY", "REUSE", "REQUIRE"]) {
            Some("EXPIRE") => match self.eat_any(&["DEFAULT", "NEVER", "INTERVAL"]) {
                None => PasswordOption::Expired,
                Some("DEFAULT") => PasswordOption::ExpireDays(None),
                Some("NEVER") => PasswordOption::ExpireDays(Some(0)),
                Some(_) => match self.days()? {
                    0 => return Err(Error::IncorrectValue { kind: "DAY".into(), value: "0".into() }),
                    days => PasswordOption::ExpireDays(Some(days)),
                },
            },
            Some("HISTORY") if self.eat_kw("DEFAULT") => PasswordOption::History(None),
            Some("HISTORY") => PasswordOption::History(Some(self.unsigned()?)),
            Some("REUSE") => {
                self.expect_kw("INTERVAL")?;
                let days = if self.eat_kw("DEFAULT") { None } else { Some(self.days()?) };
                PasswordOption::ReuseDays(days)
            }
            Some(_) => {
                self.expect_kw("CURRENT")?;
                let required = match self.eat_any(&["DEFAULT", "OPTIONAL"]) {
                    None => Some(true),
                    Some("DEFAULT") => None,
                    Some(_) => Some(false),
                };
                PasswordOption::RequireCurrent(required)
            }
            None => return Err(self.error()),
        }))
    }

    /// `n DAY`
    fn days(&mut self) -> Result<u64> {
        let days = self.unsigned()?;
        self.expect_kw("DAY")?;
        Ok(days)
    }

    /// `[IDENTIFIED …]`
    fn auth_option(&mut self) -> Result<AuthOption> {
        let mut auth = AuthOption::default();
        if self.eat_kw("IDENTIFIED") {
            if self.eat_kw("WITH") {
                auth.plugin = Some(self.ident_or_string()?);
            }
            if self.eat_kw("BY") {
                if self.eat_kws(&["RANDOM", "PASSWORD"]) {
                    auth.random_password = true;
                } else {
                    auth.password = Some(self.password()?);
                }
            } else if self.eat_kw("AS") {
                self.record_secret(Secret::Password);
                auth.hash = Some(self.string_bytes()?);
            } else if auth.plugin.is_none() {
                return Err(self.error());
            }
            if self.eat_kw("REPLACE") {
                auth.replace = Some(self.password()?);
            }
            auth.retain_current = self.eat_kws(&["RETAIN", "CURRENT", "PASSWORD"]);
        } else if self.eat_kws(&["DISCARD", "OLD", "PASSWORD"]) {
            auth.discard_old = true;
        }
        Ok(auth)
    }

    /// Parses the rest of CREATE ROLE.
    pub fn create_role(&mut self) -> Result<Statement> {
        let if_not_exists = self.eat_if_not_exists()?;
        Ok(Statement::CreateRole { if_not_exists, roles: self.comma_list(Self::account)? })
    }

    /// # Errors
    ///
    /// Returns a syntax error, or a not-supported error for GRANT PROXY.
    pub fn grant(&mut self) -> Result<Statement> {
        self.expect_kw("GRANT")?;
        if self.is_kw("PROXY") {
            return self.unsupported("GRANT PROXY");
        }
        if let Some(roles) = self.role_list("TO") {
            let to = self.comma_list(Self::account)?;
            let with_admin = self.eat_kws(&["WITH", "ADMIN", "OPTION"]);
            return Ok(Statement::GrantRoles { roles, to, with_admin });
        }
        let privileges = self.privileges()?;
        self.expect_kw("ON")?;
        let level = self.grant_level()?;
        self.expect_kw("TO")?;
        let to = self.comma_list(Self::account)?;
        let with_grant_option = self.eat_kws(&["WITH", "GRANT", "OPTION"]);
        let as_user = if self.eat_kw("AS") {
            let user = self.account()?;
            let roles = if self.eat_kws(&["WITH", "ROLE"]) { Some(self.role_set()?) } else { None };
            Some((user, roles))
        } else {
            None
        };
        Ok(Statement::Grant(Grant { privileges, level, to, with_grant_option, as_user }))
    }

    /// # Errors
    ///
    /// Returns a syntax error, or a not-supported error for REVOKE PROXY.
    pub fn revoke(&mut self) -> Result<Statement> {
        self.expect_kw("REVOKE")?;
        let if_exists = self.eat_if_exists()?;
        if self.is_kw("PROXY") {
            return self.unsupported("REVOKE PROXY");
        }
        if let Some(roles) = self.role_list("FROM") {
            let from = self.comma_list(Self::account)?;
            let ignore_unknown = self.eat_kws(&["IGNORE", "UNKNOWN", "USER"]);
            return Ok(Statement::RevokeRoles { roles, from, if_exists, ignore_unknown });
        }
        let privileges = self.privileges()?;
        // `REVOKE ALL, GRANT OPTION FROM …` applies to all levels and has no ON clause.
        let revokes_all = matches!(privileges.as_slice(), [first, _] if first.name == "ALL");
        let level = if revokes_all {
            None
        } else {
            self.expect_kw("ON")?;
            Some(self.grant_level()?)
        };
        self.expect_kw("FROM")?;
        let from = self.comma_list(Self::account)?;
        let ignore_unknown = self.eat_kws(&["IGNORE", "UNKNOWN", "USER"]);
        Ok(Statement::Revoke(Revoke { if_exists, privileges, level, from, ignore_unknown }))
    }

    /// Parses a role list followed by the keyword `end`. Consumes nothing if the input is a privilege list.
    fn role_list(&mut self, end: &str) -> Option<Vec<AccountRef>> {
        let mark = self.mark();
        if let Ok(roles) = self.comma_list(Self::account)
            && self.eat_kw(end)
        {
            return Some(roles);
        }
        self.reset(mark);
        None
    }

    /// Parses `ALL [PRIVILEGES]` or a list of privileges. A privilege may have several words and a column
    /// list.
    fn privileges(&mut self) -> Result<Vec<Privilege>> {
        if self.eat_kw("ALL") {
            self.eat_kw("PRIVILEGES");
            let mut privileges = vec![Privilege { name: "ALL".into(), columns: Vec::new() }];
            if self.eat(Tok::Comma) {
                // This form is valid only in `REVOKE ALL, GRANT OPTION FROM`.
                self.expect_kws(&["GRANT", "OPTION"])?;
                privileges.push(Privilege { name: "GRANT OPTION".into(), columns: Vec::new() });
                if !self.is_kw("FROM") {
                    return Err(self.error());
                }
            }
            return Ok(privileges);
        }
        self.comma_list(|p| {
            let mut name =
                if p.is(Tok::Word) { p.upper_word()? } else { p.ident_or_string()?.to_uppercase() };
            while p.is(Tok::Word) && !p.is_any(&["ON", "FROM", "TO"]) {
                name.push(' ');
                name.push_str(&p.upper_word()?);
            }
            let allows_columns = matches!(name.as_str(), "SELECT" | "INSERT" | "UPDATE" | "REFERENCES");
            let columns =
                if allows_columns && p.is(Tok::LParen) { p.paren_list(Self::ident)? } else { Vec::new() };
            Ok(Privilege { name, columns })
        })
    }

    fn grant_level(&mut self) -> Result<GrantLevel> {
        let object_type = self.eat_any(&["PROCEDURE", "FUNCTION", "TABLE"]);
        match (object_type, self.grant_target()?) {
            (None | Some("TABLE"), level) => Ok(level),
            (Some(word), GrantLevel::Table(name)) => {
                let kind = if word == "FUNCTION" { ProgramKind::Function } else { ProgramKind::Procedure };
                Ok(GrantLevel::Routine { kind, name })
            }
            _ => Err(Error::IllegalGrantForTable),
        }
    }

    /// `*.* | * | db.* | [db.]name`
    fn grant_target(&mut self) -> Result<GrantLevel> {
        if self.eat(Tok::Star) {
            if self.eat(Tok::Dot) {
                self.expect(Tok::Star)?;
                return Ok(GrantLevel::Global);
            }
            return Ok(GrantLevel::CurrentDatabase);
        }
        let first = self.ident()?;
        let first_end = self.prev_end;
        if !self.eat(Tok::Dot) {
            return Ok(GrantLevel::Table(ObjectName { schema: None, name: first }));
        }
        self.record_database(first_end);
        if self.eat(Tok::Star) {
            return Ok(GrantLevel::Database(first));
        }
        Ok(GrantLevel::Table(ObjectName { schema: Some(first), name: self.ident_any()? }))
    }
}
