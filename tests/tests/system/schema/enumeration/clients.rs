//! The writes and transactions that run beside a schema change. Each has rows of its own, so their order does
//! not matter.

use std::time::Duration;

use anyhow::{Context, Result};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::process::connect;
use rutile_tests::wait::{TIMEOUT, holds_within};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::model::{Event, definition};
use super::servers::DATABASE;
use super::tables::{INITIAL_N, LASTING_PARENT};

/// Time after which a statement counts as blocked, so that the case continues without it. This only chooses
/// the schedule: the model accepts any.
pub const BLOCKED_AFTER: Duration = Duration::from_millis(300);

/// The row that an open transaction locks.
const LOCKED_ROW: i64 = 70;
/// The row that an open transaction gives a child.
const PARENT_ROW: i64 = 72;
/// A parent without children, which an open transaction deletes.
const CHILDLESS_PARENT: i64 = 250;
const UNKNOWN_COLUMN: u16 = 1054;

type Outcome<T = ()> = mysql_async::Result<T>;

/// A kind of autocommit write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Write {
    Insert,
    /// This and the next two add a row that repeats the `tag` of another.
    InsertIgnore,
    ReplaceNew,
    UpsertNew,
    Replace,
    Upsert,
    Update,
    Delete,
    /// Deletes a row's parent `p`, and another row's parent `q`.
    Cascade,
    Trigger,
}

impl Write {
    pub const ALL: [Write; 10] = {
        use Write::*;
        [Insert, InsertIgnore, ReplaceNew, UpsertNew, Replace, Upsert, Update, Delete, Cascade, Trigger]
    };

    /// Returns the existing row that the write uses in one of the three batches of a case.
    fn row(self, batch: i64) -> i64 {
        10 + 20 * batch + self as i64
    }
}

/// Returns the parent that the first batch of writes deletes.
pub fn first_deleted_parent() -> i64 {
    Write::Cascade.row(0)
}

/// A kind of open transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Open {
    /// It has a snapshot, but uses the tables only when it resumes.
    Snapshot,
    Reader,
    ReadCommittedReader,
    ForUpdate,
    ForShare,
    Serializable,
    Writer,
    /// It has deleted a parent of `t`.
    Parent,
    /// It has inserted a child of `t`.
    Child,
    PreparedXa,
}

impl Open {
    pub const ALL: [Open; 10] = {
        use Open::*;
        [
            Snapshot,
            Reader,
            ReadCommittedReader,
            ForUpdate,
            ForShare,
            Serializable,
            Writer,
            Parent,
            Child,
            PreparedXa,
        ]
    };
}

/// A connection, and the record of what it has done.
struct Client {
    conn: Conn,
    events: Vec<Event>,
    /// The writes of the open transaction, if there is one.
    uncommitted: Option<Vec<Event>>,
    last_statement: String,
}

impl Client {
    /// Runs a statement, and returns the number of affected rows.
    async fn run(&mut self, sql: String) -> Outcome<u64> {
        self.last_statement = sql;
        self.conn.query_drop(self.last_statement.as_str()).await?;
        Ok(self.conn.affected_rows())
    }

    fn record_write(&mut self, event: Event) {
        self.uncommitted.as_mut().unwrap_or(&mut self.events).push(event);
    }

    async fn begin(&mut self, sql: &str) -> Outcome {
        self.uncommitted = Some(Vec::new());
        self.run(sql.to_owned()).await.map(drop)
    }

    async fn commit(&mut self, sql: &str) -> Outcome {
        self.run(sql.to_owned()).await?;
        self.events.extend(self.uncommitted.take().into_iter().flatten());
        Ok(())
    }

    /// Runs an INSERT or REPLACE of one row. It names the column `code` as long as the table has one.
    async fn put(&mut self, verb: &str, [id, n, parent, tag]: [i64; 4], suffix: &str) -> Outcome<u64> {
        let values = format!("{id}, {n}, {parent}, {tag}");
        match self.run(format!("{verb} t (id, n, p, tag, code) VALUES ({values}, {id}) {suffix}")).await {
            Err(mysql_async::Error::Server(error)) if error.code == UNKNOWN_COLUMN => {
                self.run(format!("{verb} t (id, n, p, tag) VALUES ({values}) {suffix}")).await
            }
            result => result,
        }
    }

    async fn insert(&mut self, id: i64, parent: i64) -> Outcome {
        self.put("INSERT INTO", [id, INITIAL_N, parent, id], "").await?;
        self.record_write(Event::Inserted { id, n: INITIAL_N, parent });
        Ok(())
    }

    /// Sets a row's `n` to `value`, an expression that raises it by `by`.
    async fn increase(&mut self, id: i64, by: i64, value: &str) -> Outcome {
        let affected = self.run(format!("UPDATE t SET n = {value} WHERE id = {id}")).await?;
        self.record_write(if affected == 0 { Event::Missed(id) } else { Event::Increased { id, by } });
        Ok(())
    }

    async fn delete(&mut self, id: i64) -> Outcome {
        let affected = self.run(format!("DELETE FROM t WHERE id = {id}")).await?;
        self.record_write(if affected == 0 { Event::Missed(id) } else { Event::Deleted(id) });
        Ok(())
    }

    async fn delete_parent(&mut self, id: i64) -> Outcome {
        self.run(format!("DELETE FROM p WHERE id = {id}")).await?;
        self.record_write(Event::DeletedParent(id));
        Ok(())
    }

    /// Reads the table under whichever definition the session sees.
    async fn read(&mut self) -> Outcome {
        self.last_statement = "SELECT * FROM t WHERE id < 1000".to_owned();
        let rows: Vec<mysql_async::Row> = self.conn.query(self.last_statement.as_str()).await?;
        let mut ids = Vec::new();
        for row in rows {
            let id: i64 = row.get("id").expect("the table has this column");
            let has_state =
                row.get::<Option<String>, _>("state").is_none_or(|state| state.as_deref() == Some("new"));
            let has_code = row.get::<Option<i64>, _>("code").is_none_or(|code| code == Some(id));
            if !has_state || !has_code {
                self.events.push(Event::SawIncompleteRow(id));
            }
            ids.push(id);
        }
        // No client changes this row.
        if !ids.contains(&2) {
            self.events.push(Event::Missed(2));
        }
        Ok(())
    }

    async fn write(&mut self, write: Write, batch: i64) -> Outcome {
        const INCREASE: &str = "ON DUPLICATE KEY UPDATE n = n + 1";
        let row = write.row(batch);
        let new_row = 500 + row;
        match write {
            Write::Insert => self.insert(new_row, LASTING_PARENT).await?,
            Write::InsertIgnore | Write::ReplaceNew | Write::UpsertNew => {
                let (verb, suffix) = match write {
                    Write::InsertIgnore => ("INSERT IGNORE INTO", ""),
                    Write::ReplaceNew => ("REPLACE INTO", ""),
                    _ => ("INSERT INTO", INCREASE),
                };
                let affected = self.put(verb, [new_row, INITIAL_N, LASTING_PARENT, row], suffix).await?;
                if affected == 1 || write == Write::ReplaceNew {
                    self.record_write(Event::Inserted { id: new_row, n: INITIAL_N, parent: LASTING_PARENT });
                }
                if affected != 1 {
                    self.record_write(Event::MetDuplicate(new_row));
                    match write {
                        Write::ReplaceNew => self.record_write(Event::Deleted(row)),
                        Write::UpsertNew => self.record_write(Event::Increased { id: row, by: 1 }),
                        _ => {}
                    }
                }
            }
            Write::Replace | Write::Upsert => {
                let (verb, suffix) =
                    if write == Write::Replace { ("REPLACE INTO", "") } else { ("INSERT INTO", INCREASE) };
                // The table may have no unique key, or no longer have the row.
                let is_new = self.put(verb, [row, INITIAL_N + 1, row, row], suffix).await? == 1;
                let inserted = Event::Inserted { id: row, n: INITIAL_N + 1, parent: row };
                self.record_write(if is_new { inserted } else { Event::Increased { id: row, by: 1 } });
            }
            Write::Update => self.increase(row, 1, "n + 1").await?,
            Write::Delete => self.delete(row).await?,
            Write::Cascade => {
                self.delete_parent(row).await?;
                self.delete_parent(100 + Write::Insert.row(batch)).await?;
            }
            Write::Trigger => {
                self.run(format!("INSERT INTO feed VALUES ({new_row})")).await?;
                self.record_write(Event::Inserted { id: new_row, n: INITIAL_N, parent: LASTING_PARENT });
            }
        }
        Ok(())
    }

    /// Runs a transaction, and awaits `pause` in the middle of it.
    async fn transact(&mut self, open: Open, pause: impl Future<Output = ()>) -> Outcome {
        let isolation = match open {
            Open::ReadCommittedReader => "READ COMMITTED",
            Open::Serializable => "SERIALIZABLE",
            _ => "REPEATABLE READ",
        };
        self.run(format!("SET TRANSACTION ISOLATION LEVEL {isolation}")).await?;
        let begin = match open {
            Open::Snapshot => "START TRANSACTION WITH CONSISTENT SNAPSHOT",
            Open::PreparedXa => "XA START 'x'",
            _ => "BEGIN",
        };
        self.begin(begin).await?;
        match open {
            Open::Snapshot => {
                pause.await;
                self.delete_parent(CHILDLESS_PARENT).await?;
                self.read().await?;
            }
            Open::Reader | Open::ReadCommittedReader => {
                self.read().await?;
                pause.await;
                self.read().await?;
                self.increase(LOCKED_ROW, 1, "n + 1").await?;
            }
            Open::ForUpdate | Open::ForShare | Open::Serializable => {
                let clause = match open {
                    Open::ForUpdate => "FOR UPDATE",
                    Open::ForShare => "FOR SHARE",
                    _ => "",
                };
                self.last_statement = format!("SELECT n FROM t WHERE id = {LOCKED_ROW} {clause}");
                let n: Option<i64> = self.conn.query_first(self.last_statement.as_str()).await?;
                pause.await;
                // This overwrites the rival's increase, unless the row has stayed locked.
                if let Some(n) = n {
                    self.increase(LOCKED_ROW, 1, &(n + 1).to_string()).await?;
                }
            }
            Open::Writer => {
                self.increase(LOCKED_ROW, 1, "n + 1").await?;
                self.insert(700, LASTING_PARENT).await?;
                pause.await;
                self.increase(LOCKED_ROW, 1, "n + 1").await?;
                self.insert(701, LASTING_PARENT).await?;
            }
            Open::Parent => {
                self.delete_parent(CHILDLESS_PARENT).await?;
                pause.await;
            }
            Open::Child => {
                self.run(format!("INSERT INTO c VALUES (1, {PARENT_ROW})")).await?;
                pause.await;
            }
            Open::PreparedXa => {
                self.increase(LOCKED_ROW, 1, "n + 1").await?;
                self.insert(700, LASTING_PARENT).await?;
                self.run("XA END 'x'".to_owned()).await?;
                self.run("XA PREPARE 'x'".to_owned()).await?;
                pause.await;
            }
        }
        self.commit(if open == Open::PreparedXa { "XA COMMIT 'x'" } else { "COMMIT" }).await
    }

    /// Makes the write that the locks of an open transaction must keep out, or that it must notice.
    async fn rival(&mut self, open: Open) -> Outcome {
        match open {
            Open::Snapshot | Open::Parent => self.insert(702, CHILDLESS_PARENT).await,
            Open::Child => self.delete(PARENT_ROW).await,
            _ => self.increase(LOCKED_ROW, 50, "n + 50").await,
        }
    }
}

/// The statements of one client.
enum Script {
    Write(Write, i64),
    Transaction { open: Open, paused: oneshot::Sender<()>, resumed: oneshot::Receiver<()> },
    Rival(Open),
    ShowDefinition,
}

impl Script {
    async fn run(self, port: u16) -> Result<Vec<Event>> {
        let conn = connect(port, "").await?;
        let mut client =
            Client { conn, events: Vec::new(), uncommitted: None, last_statement: String::new() };
        let outcome = async {
            client.run(format!("SET innodb_lock_wait_timeout = {}", TIMEOUT.as_secs())).await?;
            client.run(format!("USE {DATABASE}")).await?;
            match self {
                Script::Write(write, batch) => client.write(write, batch).await,
                Script::Transaction { open, paused, resumed } => {
                    let pause = async move {
                        drop(paused);
                        resumed.await.ok();
                    };
                    client.transact(open, pause).await
                }
                Script::Rival(open) => client.rival(open).await,
                Script::ShowDefinition => {
                    let shown = definition(&mut client.conn, "t").await?;
                    client.events.push(Event::SawDefinition(shown));
                    Ok(())
                }
            }
        };
        match outcome.await {
            Err(mysql_async::Error::Server(error)) => {
                client.events.push(Event::Failed { statement: client.last_statement, error });
            }
            outcome => outcome?,
        }
        client.conn.disconnect().await?;
        Ok(client.events)
    }
}

/// The clients of a case. They run in the background, because any of them may be blocked.
#[derive(Default)]
pub struct Clients(Vec<JoinHandle<Result<Vec<Event>>>>);

impl Clients {
    /// Starts clients, and waits until they have ended or are blocked.
    async fn start(&mut self, port: u16, scripts: impl IntoIterator<Item = Script>) {
        let tasks: Vec<_> = scripts.into_iter().map(|script| tokio::spawn(script.run(port))).collect();
        holds_within(BLOCKED_AFTER, || async { tasks.iter().all(JoinHandle::is_finished) }).await;
        self.0.extend(tasks);
    }

    /// Starts one of the three batches of writes, and a look at the table's definition.
    pub async fn write(&mut self, port: u16, writes: &[Write], batch: i64) {
        let writes = writes.iter().map(|write| Script::Write(*write, batch));
        self.start(port, writes.chain([Script::ShowDefinition])).await;
    }

    /// Opens a transaction. It continues when the result is dropped.
    pub async fn open(&mut self, port: u16, open: Open) -> oneshot::Sender<()> {
        let (paused, has_paused) = oneshot::channel();
        let (resume, resumed) = oneshot::channel();
        self.0.push(tokio::spawn(Script::Transaction { open, paused, resumed }.run(port)));
        tokio::time::timeout(BLOCKED_AFTER, has_paused).await.ok();
        resume
    }

    pub async fn rival(&mut self, port: u16, open: Open) {
        self.start(port, [Script::Rival(open)]).await;
    }

    /// Waits until the clients have ended, or counts them as blocked.
    pub async fn settle(&self) {
        holds_within(BLOCKED_AFTER, || async { self.0.iter().all(JoinHandle::is_finished) }).await;
    }

    /// Waits until the clients have ended, and returns what they have done.
    pub async fn finish(&mut self) -> Result<Vec<Event>> {
        let mut events = Vec::new();
        for task in self.0.drain(..) {
            events.extend(tokio::time::timeout(TIMEOUT, task).await.context("a client does not end")???);
        }
        Ok(events)
    }
}
