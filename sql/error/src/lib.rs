//! The table of all client-visible errors, with MySQL's error number, SQLSTATE and message.
//!
//! Each entry has the form `Variant { fields } => number, "SQLSTATE", "message";`. The enum, its numbers and
//! its messages are all generated from that entry, so every variant has a number. Numbers from 8000 up have
//! no MySQL counterpart; they follow other MySQL-compatible distributed databases, such as TiDB.
//!
//! The table also generates `docs/reference/errors.md`. An error that can be retried ends with
//! `, retry = Class`, which names a [`Retry`]. Such an error, and every error with the number 1105 or from 8000
//! up, has a doc comment for users. Its links are relative to that page.
//!
//! Expressions return a `Result` for each value, so the fields of an entry take at most 72 bytes. A crate of
//! the SQL layer that has its own error type implements the conversion to [`Error`]. The errors of lower
//! layers are converted here.

#[macro_use]
mod generate;
mod entry;
mod kv;
pub mod panic;
mod warning;

pub use entry::{Entry, Retry};
pub use warning::{Warning, WarningLevel};

/// The result type of the SQL layer.
pub type Result<T, E = Error> = std::result::Result<T, E>;

errors! {
    [is_evaluation = false]
    // Connections, packets, accounts.
    /// The node has reached `max_connections`.
    TooManyConnections => 1040u16, "08004", "Too many connections", retry = Connection;
    BadHandshake => 1043u16, "08S01", "Bad handshake";
    DbAccessDenied { user: String, host: String, db: String } => 1044u16, "42000", "Access denied for user '{user}'@'{host}' to database '{db}'";
    AccessDenied { user: String, host: String, using_password: &'static str } => 1045u16, "28000", "Access denied for user '{user}'@'{host}' (using password: {using_password})";
    UnknownCommand => 1047u16, "08S01", "Unknown command";
    /// The node is shutting down.
    ServerShutdown => 1053u16, "08S01", "Server shutdown in progress", retry = Connection;
    NoSuchThread { id: u64 } => 1094u16, "HY000", "Unknown thread id: {id}";
    KillDenied { id: u64 } => 1095u16, "HY000", "You are not owner of thread {id}";
    TableAccessDenied { privilege: Box<str>, user: Box<str>, host: Box<str>, table: Box<str> } => 1142u16, "42000", "{privilege} command denied to user '{user}'@'{host}' for table '{table}'";
    BeforePrivileges { account: String } => 1142u16, "42000", "Access to that time denied to user {account}, who was granted access to further objects since; use a later time, or an account with the global SELECT privilege";
    PastDefinitionsDenied => 1142u16, "42000", "SHOW and the system tables need the global SELECT privilege in an AS OF transaction; end the transaction first";
    DefinerInPast { kind: &'static str, name: String } => 1142u16, "42000", "{kind} {name} cannot use its definer's privileges in an AS OF transaction; end the transaction first";
    SkipTriggersDenied { account: String, table: String } => 1142u16, "42000", "TRIGGER command denied to user {account} for table '{table}', whose rows would change without firing its triggers";
    ColumnAccessDenied { privilege: Box<str>, account: String, column: Box<str>, table: Box<str> } => 1143u16, "42000", "{privilege} command denied to user {account} for column '{column}' in table '{table}'";
    PacketTooLarge => 1153u16, "08S01", "Got a packet bigger than 'max_allowed_packet' bytes";
    PacketsOutOfOrder => 1156u16, "08S01", "Got packets out of order";
    UncompressFailed => 1157u16, "08S01", "Couldn't uncompress communication packet";
    WrongCompressionAlgorithm { algorithm: &'static str } => 3922u16, "08S01", "Invalid compression algorithm '{algorithm}'.";
    WrongCompressionLevel => 3923u16, "08S01", "Invalid zstd compression level for algorithm 'zstd'.";
    MalformedPacket => 1835u16, "HY000", "Malformed communication packet.";
    SpecificAccessDenied { privilege: String } => 1227u16, "42000", "Access denied; you need (at least one of) the {privilege} privilege(s) for this operation";
    OptionPreventsStatement { option: String } => 1290u16, "HY000", "The MySQL server is running with the {option} option so it cannot execute this statement";
    UserOperationFailed { operation: &'static str, users: String } => 1396u16, "HY000", "Operation {operation} failed for {users}";
    PluginNotLoaded { plugin: String } => 1524u16, "HY000", "Plugin '{plugin}' is not loaded";
    SecureTransportRequired => 3159u16, "HY000", "Connections using insecure transport are prohibited while --require_secure_transport=ON.";
    /// The connection was idle for longer than `wait_timeout`. Its transaction was rolled back.
    IdleTimeout => 4031u16, "HY000", "The client was disconnected by the server because of inactivity. See wait_timeout and interactive_timeout for configuring this behavior.", retry = Connection;
    /// The transaction was idle for longer than `rutile_idle_transaction_timeout`, and was rolled back.
    IdleTransaction { seconds: u64 } => 4031u16, "HY000", "The transaction was rolled back and the client disconnected, because it was idle for {seconds} seconds and held back garbage collection. See rutile_idle_transaction_timeout.", retry = Connection;
    LocalInfileDisabled => 3948u16, "42000", "Loading local data is disabled; this must be enabled on both the client and server sides";
    FileNotFound { path: String, reason: String } => 13u16, "HY000", "Can't get stat of '{path}' ({reason})";

    BinlogRead { message: String } => 1236u16, "HY000", "{message}";
    UnknownTargetBinlog => 1373u16, "HY000", "Target log not found in binlog index";
    ErrorWhenExecutingCommand { command: &'static str, reason: &'static str } => 1220u16, "HY000", "Error when executing command {command}: {reason}";
    BinlogNumberOutOfRange { number: u64, max: u64 } => 3567u16, "HY000", "The requested value '{number}' for the next binary log index is out of range. Please use a value between '1' and '{max}'.";
    NotAReplica => 1200u16, "HY000", "The server is not configured as replica; fix in config file or with CHANGE REPLICATION SOURCE TO";
    ReplicaRefused { reason: String } => 1200u16, "HY000", "Cannot replicate: {reason}";
    ReplicaMustStop => 3081u16, "HY000", "This operation cannot be performed with running replication threads; run STOP REPLICA FOR CHANNEL '' first";
    ReplicaWasRunning => 3083u16, "HY000", "Replication thread(s) for channel '' are already runnning.";
    ReplicaNotRunning => 3084u16, "HY000", "Replication thread(s) for channel '' are already stopped.";
    NoBinaryLogging => 1381u16, "HY000", "You are not using binary logging";

    // Privileges, roles and passwords.
    PasswordNoMatch => 1133u16, "42000", "Can't find any matching row in the user table";
    NonexistingGrant { user: String, host: String } => 1141u16, "42000", "There is no such grant defined for user '{user}' on host '{host}'";
    IllegalGrantForTable => 1144u16, "42000", "Illegal GRANT/REVOKE command; please consult the manual to see which privileges can be used";
    NonexistingRoutineGrant { user: String, host: String, routine: String } => 1403u16, "42000", "There is no such grant defined for user '{user}' on host '{host}' on routine '{routine}'";
    NonexistingTableGrant { user: String, host: String, table: String } => 1147u16, "42000", "There is no such grant defined for user '{user}' on host '{host}' on table '{table}'";
    Syntax => 1149u16, "42000", "You have an error in your SQL syntax; check the manual that corresponds to your MySQL server version for the right syntax to use";
    /// The account has reached `max_user_connections`.
    TooManyUserConnections { user: String } => 1203u16, "42000", "User {user} already has more than 'max_user_connections' active connections", retry = Connection;
    TooBigSelect => 1104u16, "42000", "The SELECT would examine more than MAX_JOIN_SIZE rows; check your WHERE and use SET SQL_BIG_SELECTS=1 or SET MAX_JOIN_SIZE=# if the SELECT is okay";
    PasswordTooLong { bytes_max: usize } => 1819u16, "HY000", "Your password does not satisfy the current policy requirements: it is longer than {bytes_max} bytes";
    OptionUsedTwice { option: &'static str } => 1225u16, "HY000", "Option '{option}' used twice in statement";
    /// The account has reached one of its limits, such as `MAX_QUERIES_PER_HOUR` or, at login,
    /// `MAX_USER_CONNECTIONS`. A retry succeeds only once the account uses less.
    UserLimitReached { user: String, resource: String, max: u64 } => 1226u16, "42000", "User '{user}' has exceeded the '{resource}' resource (current value: {max})", retry = Statement;
    RevokeGrants => 1269u16, "HY000", "Can't revoke all privileges for one or more of the requested users";
    CantCreateUserWithGrant => 1410u16, "42000", "You are not allowed to create a user with GRANT";
    WrongStringLength { text: String, what: &'static str, max: usize } => 1470u16, "HY000", "String '{text}' is too long for {what} (should be no longer than {max})";
    MustChangePassword => 1820u16, "HY000", "You must reset your password using ALTER USER statement before executing this statement.";
    PasswordFormat => 1827u16, "HY000", "The password hash doesn't have the expected format.";
    MustChangePasswordLogin => 1862u16, "HY000", "Your password has expired. To log in you must change it using a client that supports expired passwords.";
    AccountHasBeenLocked { user: String, host: String } => 3118u16, "HY000", "Access denied for user '{user}'@'{host}'. Account is locked.";
    UserDoesNotExist { user: String } => 3162u16, "HY000", "Authorization ID {user} does not exist.";
    UserAlreadyExists { user: String } => 3163u16, "HY000", "Authorization ID {user} already exists.";
    UnknownAuthId { id: String } => 3523u16, "HY000", "Unknown authorization ID {id}";
    RoleNotGranted { role: String, user: String } => 3530u16, "HY000", "{role} is not granted to {user}";
    RenameRole => 3532u16, "HY000", "Renaming of a role identifier is forbidden";
    IllegalPrivilegeLevel { privilege: String } => 3619u16, "HY000", "Illegal privilege level specified for {privilege}";
    SystemUserInMandatoryRoles { role: String } => 3880u16, "HY000", "Cannot set mandatory_roles: AuthId {role} has 'SYSTEM_USER' privilege.";
    MandatoryRole { role: String } => 3628u16, "HY000", "The role {role} is a mandatory role and can't be revoked or dropped. The restriction can be lifted by excluding the role identifier from the global variable mandatory_roles.";
    CredentialsContradictToHistory { user: String, host: String } => 3638u16, "HY000", "Cannot use these credentials for '{user}@{host}' because they contradict the password history policy";
    UnsupportedUseOfGrantAs => 3835u16, "HY000", "GRANT ... AS is currently supported only for global privileges.";
    UnknownAuthIdOrAccessDeniedForGrantAs => 3836u16, "HY000", "Either some of the authorization IDs in the AS clause are invalid or the current user lacks privileges to execute the statement.";
    SecondPasswordCannotBeEmpty { user: String } => 3878u16, "HY000", "Empty password can not be retained as second password for user {user}.";
    RestrictedOnDatabase { account: String, db: String } => 3879u16, "HY000", "Access denied for AuthId {account} to database '{db}'.";
    PartialRevokesExist => 3896u16, "HY000", "At least one partial revoke exists on a database. The system variable '@@partial_revokes' must be set to ON.";
    IncorrectCurrentPassword => 3891u16, "HY000", "Incorrect current password. Specify the correct password which has to be replaced.";
    MissingCurrentPassword => 3892u16, "HY000", "Current password needs to be specified in the REPLACE clause in order to change it.";
    CurrentPasswordNotRequired => 3893u16, "HY000", "Do not specify the current password while changing it for other users.";
    DynamicPrivilegeNotRegistered { privilege: String } => 3929u16, "HY000", "Dynamic privilege '{privilege}' is not registered with the server.";
    AccountBlockedByPasswordLock { user: Box<str>, host: Box<str>, days: Box<str>, remaining: Box<str>, failures: u64 } => 3955u16, "HY000", "Access denied for user '{user}'@'{host}'. Account is blocked for {days} day(s) ({remaining} day(s) remaining) due to {failures} consecutive failed logins.";
    InvalidUserAttributeJson => 3982u16, "HY000", "The user attribute must be a valid JSON object";
    CannotUserReferencedAsDefiner { operation: &'static str, user: String, object: &'static str } => 4006u16, "HY000", "Operation {operation} failed for {user} as it is referenced as a definer account in {object}.";
    RoleGrantedToItself { user: String, role: String } => 4027u16, "HY000", "User account {user} is directly or indirectly granted to the role {role}. The GRANT would create a loop";

    // Files: LOAD DATA, SELECT INTO OUTFILE and the slow-query log.
    CantCreateWriteFile { path: String, reason: String } => 1u16, "HY000", "Can't create/write to file '{path}' ({reason})";
    CantReopenSlowLog { reason: String } => 1004u16, "HY000", "Can't reopen the slow-query log ({reason}); statements are not being logged. See SHOW VARIABLES LIKE 'slow_query_log_file'";
    CantWriteSlowLog { path: String, reason: String } => 1004u16, "HY000", "Can't write to the slow-query log '{path}' ({reason}). Choose a file that this server can write: SET GLOBAL slow_query_log_file = '...'";
    WrongFieldTerminators => 1083u16, "42000", "Field separator argument is not what is expected; check the manual";
    TextfileNotReadable { path: String } => 1085u16, "HY000", "The file '{path}' must be in the database directory or be readable by all";
    FileExists { path: String } => 1086u16, "HY000", "File '{path}' already exists";
    LoadFromFixedSizeRowsToVar => 1409u16, "HY000", "Can't load value from file with fixed size rows to variable";

    // Stored programs: definitions.
    RoutineExists { kind: &'static str, name: String } => 1304u16, "42000", "{kind} {name} already exists";
    NoReturnInFunction { name: String } => 1320u16, "42000", "No RETURN found in FUNCTION {name}";
    TriggerExists => 1359u16, "HY000", "Trigger already exists";
    TriggerOnViewOrTemporaryTable { table: String } => 1361u16, "HY000", "Trigger's '{table}' is view or temporary table";
    TriggerInWrongSchema => 1435u16, "HY000", "Trigger in wrong schema";
    WrongRoutineName { name: String } => 1458u16, "42000", "Incorrect routine name '{name}'";
    TriggerOnSystemTable => 1465u16, "HY000", "Triggers can not be created on system tables";
    NativeFunctionNameCollision { name: String } => 1585u16, "HY000", "This function '{name}' has the same name as a native function";
    ReferencedTriggerMissing { name: String } => 3011u16, "HY000", "Referenced trigger '{name}' for the given action time and event type does not exist.";
    TooLongRoutineComment { comment: String, max: usize } => 3511u16, "HY000", "Comment for routine '{comment}' is too long (max = {max})";
    TriggerExistsOnTable { name: String, db: String, table: String } => 4099u16, "HY000", "Trigger '{name}' already exists on the table '{db}'.'{table}'.";
    TriggerExistsOnOtherTable { db: String, name: String } => 4100u16, "HY000", "Trigger '{db}'.'{name}' already exists on a different table. The 'IF NOT EXISTS' clause is only supported for triggers associated with the same table.";
    CreateInsideProgram { kind: &'static str } => 1303u16, "2F003", "Can't create a {kind} from within another stored routine";
    DropInsideProgram { kind: &'static str } => 1357u16, "HY000", "Can't drop or alter a {kind} from within another stored routine";
    NoMatchingLabel { keyword: &'static str, name: String } => 1308u16, "42000", "{keyword} with no matching label: {name}";
    RedefinedLabel { name: String } => 1309u16, "42000", "Redefining label {name}";
    EndLabelMismatch { name: String } => 1310u16, "42000", "End-label {name} without match";
    ReturnOutsideFunction => 1313u16, "42000", "RETURN is only allowed in a FUNCTION";
    NotAllowedInProgram { statement: &'static str } => 1314u16, "0A000", "{statement} is not allowed in stored procedures";
    UndefinedCondition { name: String } => 1319u16, "42000", "Undefined CONDITION: {name}";
    CursorSelectInto => 1323u16, "42000", "Cursor SELECT must not have INTO";
    UndefinedCursor { name: String } => 1324u16, "42000", "Undefined CURSOR: {name}";
    DuplicateParameter { name: String } => 1330u16, "42000", "Duplicate parameter: {name}";
    DuplicateVariable { name: String } => 1331u16, "42000", "Duplicate variable: {name}";
    DuplicateCondition { name: String } => 1332u16, "42000", "Duplicate condition: {name}";
    DuplicateCursor { name: String } => 1333u16, "42000", "Duplicate cursor: {name}";
    NotAllowedInFunction { statement: &'static str } => 1336u16, "0A000", "{statement} is not allowed in stored function or trigger";
    VariableAfterCursorOrHandler => 1337u16, "42000", "Variable or condition declaration after cursor or handler declaration";
    CursorAfterHandler => 1338u16, "42000", "Cursor declaration after handler declaration";
    TriggerCannotChangeRow { row: &'static str, timing: &'static str } => 1362u16, "HY000", "Updating of {row} row is not allowed in {timing}trigger";
    TriggerHasNoRow { row: &'static str, event: &'static str } => 1363u16, "HY000", "There is no {row} row in on {event} trigger";
    BadSqlState { state: String } => 1407u16, "42000", "Bad SQLSTATE: '{state}'";
    DuplicateHandler => 1413u16, "42000", "Duplicate handler declared in the same block";
    ResultSetFromProgram { program: &'static str } => 1415u16, "0A000", "Not allowed to return a result set from a {program}";
    CommitInFunction => 1422u16, "HY000", "Explicit or implicit commit is not allowed in stored function or trigger.";
    AutocommitInFunction => 1445u16, "HY000", "Not allowed to set autocommit from a stored function or trigger";
    DuplicateConditionItem { item: &'static str } => 1641u16, "42000", "Duplicate condition information item '{item}'";
    SignalWithoutSqlState => 1646u16, "HY000", "SIGNAL/RESIGNAL can only use a CONDITION defined with SQLSTATE";
    NonIntegerVariable { name: String, near: String, line: usize } => 1064u16, "42000", "The variable \"{name}\" has a non-integer based type near '{near}' at line {line}";
    AliasInStoredCall { name: String } => 1584u16, "42000", "Incorrect parameters in the call to stored function {name}";

    // Stored programs: execution.
    ProcedureCannotReturnResultSet { name: String } => 1312u16, "0A000", "PROCEDURE {name} can't return a result set in the given context";
    WrongArgumentCount { kind: &'static str, name: String, expected: usize, actual: usize } => 1318u16, "42000", "Incorrect number of arguments for {kind} {name}; expected {expected}, got {actual}";
    FunctionEndedWithoutReturn { name: String } => 1321u16, "2F005", "FUNCTION {name} ended without RETURN";
    CursorAlreadyOpen => 1325u16, "24000", "Cursor is already open";
    CursorNotOpen => 1326u16, "24000", "Cursor is not open";
    WrongFetchVariableCount => 1328u16, "HY000", "Incorrect number of FETCH variables";
    CaseNotFound => 1339u16, "20000", "Case not found for CASE statement";
    RoutineAccessDenied { privilege: Box<str>, user: Box<str>, host: Box<str>, routine: String } => 1370u16, "42000", "{privilege} command denied to user '{user}'@'{host}' for routine '{routine}'";
    OutArgumentNotVariable { position: usize, name: String } => 1414u16, "42000", "OUT or INOUT argument {position} for routine {name} is not a variable or NEW pseudo-variable in BEFORE trigger";
    RecursiveFunction => 1424u16, "HY000", "Recursive stored functions and triggers are not allowed.";
    TableUsedByInvoker { table: String } => 1442u16, "HY000", "Can't update table '{table}' in stored function/trigger because it is already used by statement which invoked this stored function/trigger.";
    RecursivePreparedStatement => 1444u16, "HY000", "The prepared statement contains a stored routine call that refers to that same statement. It's not allowed to execute a prepared statement in such a recursive manner";
    RecursionLimit { limit: u64, name: String } => 1456u16, "HY000", "Recursive limit {limit} (as set by the max_sp_recursion_depth variable) was exceeded for routine {name}";
    SignalWarning => 1642u16, "01000", "Unhandled user-defined warning condition";
    SignalNotFound => 1643u16, "02000", "Unhandled user-defined not found condition";
    SignalException => 1644u16, "HY000", "Unhandled user-defined exception condition";
    ResignalWithoutHandler => 1645u16, "0K000", "RESIGNAL when handler not active";
    ConditionItemTruncated { item: &'static str } => 1647u16, "HY000", "Data truncated for condition item '{item}'";
    ConditionItemTooLong { item: &'static str } => 1648u16, "HY000", "Data too long for condition item '{item}'";
    InvalidConditionNumber => 1758u16, "35000", "Invalid condition number";
    StackedDiagnosticsWithoutHandler => 3004u16, "0Z002", "GET STACKED DIAGNOSTICS when handler not active";

    // Events.
    EventExists { name: String } => 1537u16, "HY000", "Event '{name}' already exists";
    EventIntervalOutOfRange => 1542u16, "HY000", "INTERVAL is either not positive or too big";
    EventEndsBeforeStarts => 1543u16, "HY000", "ENDS is either invalid or before STARTS";
    EventDisabledInPast => 1544u16, "HY000", "Event execution time is in the past. Event has been disabled";
    EventSameName => 1551u16, "HY000", "Same old and new event name";
    EventRecursion => 1576u16, "HY000", "Recursion of EVENT DDL statements is forbidden when body is present";
    EventDroppedInPast => 1588u16, "HY000", "Event execution time is in the past and ON COMPLETION NOT PRESERVE is set. The event was dropped immediately after creation.";
    EventNotAlteredInPast => 1589u16, "HY000", "Event execution time is in the past and ON COMPLETION NOT PRESERVE is set. The event was not changed. Specify a time in the future.";

    // Prepared statements and cursors.
    UnknownStatement { handler: String, operation: &'static str } => 1243u16, "HY000", "Unknown prepared statement handler ({handler}) given to {operation}";
    NotPreparable => 1295u16, "HY000", "This command is not supported in the prepared statement protocol yet";
    WrongDocumentIdColumn { column: String } => 1797u16, "HY000", "Column '{column}' is of wrong type for an InnoDB FULLTEXT index";
    WrongDocumentIdIndex { index: String } => 1798u16, "HY000", "Index '{index}' is of wrong type for an InnoDB FULLTEXT index";
    FullTextIndexNotFound => 1191u16, "HY000", "Can't find FULLTEXT index matching the column list";
    TooManyPlaceholders => 1390u16, "HY000", "Prepared statement contains too many placeholders";
    TooManyPrepared { max: u64 } => 1461u16, "42000", "Can't create more than max_prepared_stmt_count statements (current value: {max})";
    NoOpenCursor { id: u32 } => 1421u16, "HY000", "The statement ({id}) has no open cursor.";
    /// The parts of a parameter that the client has sent add up to more than `max_allowed_packet`.
    LongDataTooLarge => 1105u16, "HY000", "Parameter of prepared statement which is set through mysql_send_long_data() is longer than 'max_allowed_packet' bytes";

    // Databases, tables, columns, indexes.
    DbCreateExists { db: String } => 1007u16, "HY000", "Can't create database '{db}'; database exists";
    DbDropExists { db: String } => 1008u16, "HY000", "Can't drop database '{db}'; database doesn't exist";
    NoDatabase => 1046u16, "3D000", "No database selected";
    BadDb { db: String } => 1049u16, "42000", "Unknown database '{db}'";
    TableExists { table: String } => 1050u16, "42S01", "Table '{table}' already exists";
    /// DROP TABLE or RENAME of a missing table. `table` is `db.table`, or a comma-separated list of them.
    BadTable { table: String } => 1051u16, "42S02", "Unknown table '{table}'";
    AmbiguousColumn { column: String, clause: String } => 1052u16, "23000", "Column '{column}' in {clause} is ambiguous";
    ForwardReference { name: String } => 1247u16, "42S22", "Reference '{name}' not supported (forward reference in item list)";
    BadField { column: String, clause: String } => 1054u16, "42S22", "Unknown column '{column}' in '{clause}'";
    TooLongIdent { name: String } => 1059u16, "42000", "Identifier name '{name}' is too long";
    DupFieldName { column: String } => 1060u16, "42S21", "Duplicate column name '{column}'";
    DupKeyName { key: String } => 1061u16, "42000", "Duplicate key name '{key}'";
    WrongFieldSpec { column: String } => 1063u16, "42000", "Incorrect column specifier for column '{column}'";
    NonUniqTable { table: String } => 1066u16, "42000", "Not unique table/alias: '{table}'";
    InvalidDefault { column: String } => 1067u16, "42000", "Invalid default value for '{column}'";
    MultiplePrimaryKey => 1068u16, "42000", "Multiple primary key defined";
    TooManyKeys { max: usize } => 1069u16, "42000", "Too many keys specified; max {max} keys allowed";
    TooManyKeyParts { max: usize } => 1070u16, "42000", "Too many key parts specified; max {max} parts allowed";
    TooLongKey { max_bytes: usize } => 1071u16, "42000", "Specified key was too long; max key length is {max_bytes} bytes";
    KeyColumnMissing { column: String } => 1072u16, "42000", "Key column '{column}' doesn't exist in table";
    TooBigFieldLength { column: String, max: u64 } => 1074u16, "42000", "Column length too big for column '{column}' (max = {max}); use BLOB or TEXT instead";
    WrongAutoKey => 1075u16, "42000", "Incorrect table definition; there can be only one auto column and it must be defined as a key";
    WrongSubKey => 1089u16, "HY000", "Incorrect prefix key; the used key part isn't a string, the used length is longer than the key part, or the storage engine doesn't support unique prefix keys";
    CantRemoveAllFields => 1090u16, "42000", "You can't delete all columns with ALTER TABLE; use DROP TABLE instead";
    CantDropFieldOrKey { name: String } => 1091u16, "42000", "Can't DROP '{name}'; check that column/key exists";
    BlobCantHaveDefault { column: String } => 1101u16, "42000", "BLOB, TEXT, GEOMETRY or JSON column '{column}' can't have a default value";
    WrongDbName { db: String } => 1102u16, "42000", "Incorrect database name '{db}'";
    WrongTableName { table: String } => 1103u16, "42000", "Incorrect table name '{table}'";
    UnknownTable { table: String, clause: String } => 1109u16, "42S02", "Unknown table '{table}' in {clause}";
    FieldSpecifiedTwice { column: String } => 1110u16, "42000", "Column '{column}' specified twice";
    TooManyFields => 1117u16, "HY000", "Too many columns";
    TooBigRowSize { max: usize } => 1118u16, "42000", "Row size too large. The maximum row size for the used table type, not counting BLOBs, is {max}. This includes storage overhead, check the manual. You have to change some columns to TEXT or BLOBs";
    NoSuchTable { db: String, table: String } => 1146u16, "42S02", "Table '{db}.{table}' doesn't exist";
    TableUnpublished { db: String, table: String } => 1146u16, "42S02", "Table '{db}.{table}' doesn't exist until its copy is complete; see `rutile migrate status`, or drop it if the job has been deleted";
    WrongColumnName { column: String } => 1166u16, "42000", "Incorrect column name '{column}'";
    BlobKeyWithoutLength { column: String } => 1170u16, "42000", "BLOB/TEXT column '{column}' used in key specification without a key length";
    PrimaryCantHaveNull => 1171u16, "42000", "All parts of a PRIMARY KEY must be NOT NULL; if you need NULL in a key, use UNIQUE instead";
    KeyDoesNotExist { key: String, table: String } => 1176u16, "42000", "Key '{key}' doesn't exist in table '{table}'";
    WrongNameForIndex { key: String } => 1280u16, "42000", "Incorrect index name '{key}'";
    NoSuchEngineOption { table: String } => 1031u16, "HY000", "Table storage engine for '{table}' doesn't have this option";
    CannotDiscardTemporaryTable => 3007u16, "HY000", "Cannot DISCARD/IMPORT tablespace associated with temporary table";
    UnsupportedEngine { engine: &'static str, table: String } => 1726u16, "HY000", "Storage engine '{engine}' does not support system tables. [mysql.{table}]";
    UnknownStorageEngine { engine: String } => 1286u16, "42000", "Unknown storage engine '{engine}'";
    DuplicatedValueInType { column: String, value: String, tp: &'static str } => 1291u16, "HY000", "Column '{column}' has duplicated value '{value}' in {tp}";
    InvalidOnUpdate { column: String } => 1294u16, "HY000", "Invalid ON UPDATE clause for '{column}' column";
    WrongObject { name: String, expected: &'static str } => 1347u16, "HY000", "'{name}' is not {expected}";
    TooBigScale { scale: u64, column: String, max: u64 } => 1425u16, "42000", "Too big scale {scale} specified for column '{column}'. Maximum is {max}.";
    MBiggerThanD { column: String } => 1427u16, "42000", "For float(M,D), double(M,D) or decimal(M,D), M must be >= D (column '{column}').";
    TooBigDisplayWidth { column: String, max: u64 } => 1439u16, "42000", "Display width out of range for column '{column}' (max = {max})";
    TableMustHaveVisibleColumn => 4028u16, "HY000", "A table must have at least one visible column.";
    DropPrimaryInvisible => 3522u16, "HY000", "A primary key index cannot be invisible";
    TooBigSet { column: String } => 1097u16, "HY000", "Too many strings for column {column} and SET";
    TrgDoesNotExist => 1360u16, "HY000", "Trigger does not exist";
    KeyPartZero { column: String } => 1391u16, "HY000", "Key part '{column}' length cannot be 0";
    EventDoesNotExist { name: String } => 1539u16, "HY000", "Unknown event '{name}'";
    TooLongTableComment { table: String, max: usize } => 1628u16, "HY000", "Comment for table '{table}' is too long (max = {max})";
    TooLongFieldComment { column: String, max: usize } => 1629u16, "HY000", "The maximum supported character limit for the field, '{column}', has been exceeded (max = {max})";
    TooLongIndexComment { index: String, max: usize } => 1688u16, "HY000", "Comment for index '{index}' is too long (max = {max})";
    WrongFileName => 3121u16, "HY000", "The DATA DIRECTORY location must be in a known directory.";
    JsonUsedAsKey { column: String } => 3152u16, "42000", "JSON column '{column}' supports indexing only via generated columns on a specified JSON path.";
    TablespaceMissingWithName { name: String } => 3510u16, "HY000", "Tablespace {name} doesn't exist.";
    NoSystemSchemaAccess => 3552u16, "HY000", "Access to system schema 'mysql' is rejected.";
    TableWithoutPk => 3750u16, "HY000", "Unable to create or change a table without a primary key, when the system variable 'sql_require_primary_key' is set. Add a primary key to the table or unset this variable to avoid this message. Note that tables without a primary key can cause performance problems in row-based replication, so please consult your DBA before changing this setting.";
    ConstraintNotFound { name: String } => 3940u16, "HY000", "Constraint '{name}' does not exist.";
    EngineAttributeNotSupported => 3981u16, "HY000", "Storage engine 'InnoDB' does not support ENGINE_ATTRIBUTE.";
    GipkColumnExists => 4108u16, "HY000", "Failed to generate invisible primary key. Column 'my_row_id' already exists.";
    GipkFailedAutoincColumnExists => 4109u16, "HY000", "Failed to generate invisible primary key. Auto-increment column already exists.";
    GipkColumnAlterNotAllowed => 4110u16, "HY000", "Altering generated invisible primary key column 'my_row_id' is not allowed.";
    DropPkColumnToDropGipk => 4111u16, "HY000", "Please drop primary key column to be able to drop generated invisible primary key.";
    NonScalarUsedAsKey { column: String } => 6134u16, "HY000", "Non-scalar (e.g., vector) column '{column}' cannot be used as key.";
    ExceedsVectorMaxDimensions { bytes: u64, dimensions: u64, max_bytes: u32, max_dimensions: u32, column: String } => 6137u16, "HY000", "Data size ({bytes} Bytes, {dimensions} dimensions) exceeds VECTOR max ({max_bytes} Bytes, {max_dimensions} dimensions) for column: '{column}'";

    ValueForGenerated { column: String, table: String } => 3105u16, "HY000", "The value specified for generated column '{column}' in table '{table}' is not allowed.";
    UnsupportedActionOnGeneratedColumn { what: &'static str } => 3106u16, "HY000", "'{what}' is not supported for generated columns.";
    GeneratedColumnNonPrior => 3107u16, "HY000", "Generated column can refer only to generated columns defined prior to it.";
    GeneratedNeedsColumn { column: String } => 3108u16, "HY000", "Column '{column}' has a generated column dependency.";
    GeneratedRefersToAutoIncrement { column: String } => 3109u16, "HY000", "Generated column '{column}' cannot refer to auto-increment column.";
    KeyPartNeedsColumn { column: String } => 3837u16, "HY000", "Column '{column}' has a functional index dependency and cannot be dropped or renamed.";
    CheckViolated { name: String } => 3819u16, "HY000", "Check constraint '{name}' is violated.";
    // Foreign keys. `key` is the constraint as formatted by `rutile_schema::table::foreign_key::clause`.
    CannotAddForeignKey => 1215u16, "HY000", "Cannot add foreign key constraint";
    WrongFkOptionForGeneratedColumn { clause: String } => 3104u16, "HY000", "Cannot define foreign key with {clause} clause on a generated column.";
    ForeignKeyUsesVirtual { name: String, column: String } => 3733u16, "HY000", "Foreign key '{name}' uses virtual column '{column}' which is not supported.";
    IncorrectForeignKey { key: String } => 1239u16, "42000", "Incorrect foreign key definition for '{key}': Key reference and table reference don't match";
    ParentRowIsReferenced { key: String } => 1451u16, "23000", "Cannot delete or update a parent row: a foreign key constraint fails ({key})";
    NoReferencedRow { key: String } => 1452u16, "23000", "Cannot add or update a child row: a foreign key constraint fails ({key})";
    IndexNeededByForeignKey { index: String } => 1553u16, "HY000", "Cannot drop index '{index}': needed in a foreign key constraint";
    TruncateReferenced { key: String } => 1701u16, "42000", "Cannot truncate a table referenced in a foreign key constraint ({key})";
    CannotOpenParent { table: String } => 1824u16, "HY000", "Failed to open the referenced table '{table}'";
    DupForeignKeyName { name: String } => 1826u16, "HY000", "Duplicate foreign key constraint name '{name}'";
    ForeignKeyNeedsColumn { column: String, name: String } => 1828u16, "HY000", "Cannot drop column '{column}': needed in a foreign key constraint '{name}'";
    ForeignKeyOfChildNeedsColumn { column: String, name: String, table: String } => 1829u16, "HY000", "Cannot drop column '{column}': needed in a foreign key constraint '{name}' of table '{table}'";
    ForeignKeyNeedsNull { column: String, name: String } => 1830u16, "HY000", "Column '{column}' cannot be NOT NULL: needed in a foreign key constraint '{name}' SET NULL";
    ForeignKeyTooDeep => 3008u16, "HY000", "Foreign key cascade delete/update exceeds max depth of 15.";
    DropReferenced { table: String, name: String, child: String } => 3730u16, "HY000", "Cannot drop table '{table}' referenced by a foreign key constraint '{name}' on table '{child}'.";
    NoReferencedColumn { column: String, name: String, table: String } => 3734u16, "HY000", "Failed to add the foreign key constraint. Missing column '{column}' for constraint '{name}' in the referenced table '{table}'";
    IncompatibleReference { column: String, referenced: String, name: String } => 3780u16, "HY000", "Referencing column '{column}' and referenced column '{referenced}' in foreign key constraint '{name}' are incompatible.";
    NoReferencingIndex { name: String, table: String } => 1821u16, "HY000", "Failed to add the foreign key constraint. Missing index for constraint '{name}' in the foreign table '{table}'";
    NoReferencedIndex { name: String, table: String } => 1822u16, "HY000", "Failed to add the foreign key constraint. Missing index for constraint '{name}' in the referenced table '{table}'";
    NonStandardReferencedKey { name: String } => 6124u16, "HY000", "Foreign key '{name}' refers to non-unique key or partial key. This is deprecated and will be removed in a future release.";
    NoReferencedKey { name: String, table: String } => 6125u16, "HY000", "Failed to add the foreign key constraint. Missing unique key for constraint '{name}' in the referenced table '{table}'";
    FkCannotChangeEngine => 3776u16, "HY000", "Cannot change table's storage engine because the table participates in a foreign key constraint.";
    ForeignKeyWithAtomicCreateSelect => 3978u16, "HY000", "Foreign key creation is not allowed with CREATE TABLE as SELECT and CREATE TABLE with START TRANSACTION statement.";

    // Expressions in table definitions: defaults, generated columns, functional indexes and check
    // constraints.
    GeneratedColumnFunctionIsNotAllowed { column: String } => 3102u16, "HY000", "Expression of generated column '{column}' contains a disallowed function.";
    DataTruncatedFunctionalIndex { index: String, row: usize } => 3751u16, "22018", "Data truncated for functional index '{index}' at row {row}";
    DataOutOfRangeFunctionalIndex { index: String, row: usize } => 3752u16, "22018", "Value is out of range for functional index '{index}' at row {row}";
    FunctionalIndexOnJsonOrGeometryFunction => 3753u16, "HY000", "Cannot create a functional index on a function that returns a JSON or GEOMETRY value.";
    FunctionalIndexRefAutoIncrement { index: String } => 3754u16, "HY000", "Functional index '{index}' cannot refer to an auto-increment column.";
    FunctionalIndexPrimaryKey => 3756u16, "HY000", "The primary key cannot be a functional index";
    FunctionalIndexOnLob => 3757u16, "HY000", "Cannot create a functional index on an expression that returns a BLOB or TEXT. Please consider using CAST.";
    FunctionalIndexFunctionIsNotAllowed { index: String } => 3758u16, "HY000", "Expression of functional index '{index}' contains a disallowed function.";
    DuplicateIndex { index: String, table: String } => 1831u16, "HY000", "Duplicate index '{index}' defined on the table '{table}'. This is deprecated and will be disallowed in a future release.";
    BadFullTextColumn { column: String } => 1283u16, "HY000", "Column '{column}' cannot be part of FULLTEXT index";
    TableCantHandleFullText => 1214u16, "HY000", "The used table type doesn't support FULLTEXT indexes";
    NoFullTextOnTemporaryTable => 1796u16, "HY000", "Cannot create FULLTEXT index on temporary InnoDB table";
    FunctionNotDefined { name: String } => 1128u16, "HY000", "Function '{name}' is not defined";
    SpatialCantHaveNull => 1252u16, "42000", "All parts of a SPATIAL index must be NOT NULL";
    SpatialMustHaveGeometryColumn => 1687u16, "42000", "A SPATIAL index may only contain a geometrical type column";
    SpatialUniqueIndex => 3728u16, "HY000", "Spatial indexes can't be primary or unique indexes.";
    IndexTypeNotSupportedForSpatialIndex { using: String } => 3729u16, "HY000", "The index type {using} is not supported for spatial indexes.";
    UselessSpatialIndex { column: String } => 3674u16, "HY000", "The spatial index on column '{column}' will not be used by the query optimizer since the column does not have an SRID attribute. Consider adding an SRID attribute to the column.";
    CannotAlterSridDueToIndex { column: String } => 3644u16, "HY000", "The SRID specification on the column '{column}' cannot be changed because there is a spatial index on the column. Please remove the spatial index before altering the SRID specification.";
    FulltextFunctionalIndex => 3759u16, "HY000", "Fulltext functional index is not supported.";
    SpatialFunctionalIndex => 3760u16, "HY000", "Spatial functional index is not supported.";
    FunctionalIndexOnField => 3762u16, "HY000", "Functional index on a column is not supported. Consider using a regular index instead.";
    GeneratedColumnNamedFunctionIsNotAllowed { column: String, function: String } => 3763u16, "HY000", "Expression of generated column '{column}' contains a disallowed function: {function}.";
    GeneratedColumnRowValue { column: String } => 3764u16, "HY000", "Expression of generated column '{column}' cannot refer to a row value.";
    DependentByDefaultGeneratedValue { column: String, table: String } => 3766u16, "HY000", "Column '{column}' of table '{table}' has a default value expression dependency and cannot be dropped or renamed.";
    DefaultValGeneratedNonPrior { column: String } => 3767u16, "HY000", "Default value expression of column '{column}' cannot refer to a column defined after it if that column is a generated column or has an expression as default value.";
    DefaultValGeneratedRefAutoInc { column: String } => 3768u16, "HY000", "Default value expression of column '{column}' cannot refer to an auto-increment column.";
    DefaultValGeneratedFunctionIsNotAllowed { column: String } => 3769u16, "HY000", "Default value expression of column '{column}' contains a disallowed function.";
    DefaultValGeneratedNamedFunctionIsNotAllowed { column: String, function: String } => 3770u16, "HY000", "Default value expression of column '{column}' contains a disallowed function: {function}.";
    DefaultValGeneratedRowValue { column: String } => 3771u16, "HY000", "Default value expression of column '{column}' cannot refer to a row value.";
    DefaultValGeneratedVariables { column: String } => 3772u16, "HY000", "Default value expression of column '{column}' cannot refer user or system variables.";
    DefaultAsVal => 3773u16, "HY000", "DEFAULT function cannot be used with default value expressions";
    FunctionalIndexRowValueIsNotAllowed { index: String } => 3800u16, "HY000", "Expression of functional index '{index}' cannot refer to a row value.";
    CheckConstraintNamedFunctionIsNotAllowed { name: String, function: String } => 3814u16, "HY000", "An expression of a check constraint '{name}' contains disallowed function: {function}.";
    CheckConstraintFunctionIsNotAllowed { name: String } => 3815u16, "HY000", "An expression of a check constraint '{name}' contains disallowed function.";
    CheckConstraintVariables { name: String } => 3816u16, "HY000", "An expression of a check constraint '{name}' cannot refer to a user or system variable.";
    CheckConstraintAutoIncrement { name: String } => 3818u16, "HY000", "Check constraint '{name}' cannot refer to an auto-increment column.";
    CheckConstraintUnknownColumn { name: String, column: String } => 3820u16, "HY000", "Check constraint '{name}' refers to non-existing column '{column}'.";
    CheckConstraintNotFound { name: String } => 3821u16, "HY000", "Check constraint '{name}' is not found in the table.";
    CheckConstraintDupName { name: String } => 3822u16, "HY000", "Duplicate check constraint name '{name}'.";
    InvalidJsonValueForFuncIndex { index: String } => 3903u16, "22018", "Invalid JSON value for CAST for functional index '{index}'.";
    ExceededMvKeysNum { index: String, excess: usize } => 3905u16, "HY000", "Exceeded max number of values per record for multi-valued index '{index}' by {excess} value(s).";
    FunctionalIndexDataIsTooLong { index: String } => 3907u16, "22018", "Data too long for functional index '{index}'.";
    WrongMviValue { index: String } => 3908u16, "22018", "Cannot store an array or an object in a scalar key part of the index '{index}'.";
    DependentByCheckConstraint { name: String, column: String } => 3959u16, "HY000", "Check constraint '{name}' uses column '{column}', hence column cannot be dropped or renamed.";

    // Partitioning.
    PartitionWrongNoSubpart => 1485u16, "HY000", "Wrong number of subpartitions defined, mismatch with previous setting";
    ListPartitionRequiresValues => 1479u16, "HY000", "Syntax error: LIST PARTITIONING requires definition of VALUES IN for each partition";
    RangePartitionRequiresValues => 1479u16, "HY000", "Syntax error: RANGE PARTITIONING requires definition of VALUES LESS THAN for each partition";
    PartitionWrongValues { method: String, values: String } => 1480u16, "HY000", "Only {method} PARTITIONING can use VALUES {values} in partition definition";
    PartitionMaxvalue => 1481u16, "HY000", "MAXVALUE can only be used in last partition definition";
    WrongExprInPartitionFunc => 1486u16, "HY000", "Constant, random or timezone-dependent expressions in (sub)partitioning function are not allowed";
    PartitionFuncNotAllowed => 1491u16, "HY000", "The PARTITION function returns the wrong type";
    PartitionsMustBeDefined { method: &'static str } => 1492u16, "HY000", "For {method} partitions each partition must be defined";
    RangeNotIncreasing => 1493u16, "HY000", "VALUES LESS THAN value must be strictly increasing for each partition";
    MultipleDefConstInListPart => 1495u16, "HY000", "Multiple definition of same constant in list partitioning";
    MixHandler => 1497u16, "HY000", "The mix of handlers in the partitions is not allowed in this version of MySQL";
    TooManyPartitions => 1499u16, "HY000", "Too many partitions (including subpartitions) were defined";
    Subpartition => 1500u16, "HY000", "It is only possible to mix RANGE/LIST partitioning with HASH/KEY partitioning for subpartitioning";
    BlobFieldInPartFunc => 1502u16, "HY000", "A BLOB field is not allowed in partition function";
    UniqueKeyNeedAllFieldsInPf { kind: &'static str } => 1503u16, "HY000", "A {kind} must include all columns in the table's partitioning function (prefixed columns are not considered).";
    NoParts { what: &'static str } => 1504u16, "HY000", "Number of {what} = 0 is not an allowed value";
    PartitionMgmtOnNonpartitioned => 1505u16, "HY000", "Partition management on a not partitioned table is not possible";
    ForeignKeyOnPartitioned => 1506u16, "HY000", "Foreign keys are not yet supported in conjunction with partitioning";
    DropPartitionNonExistent { action: String } => 1507u16, "HY000", "Error in list of partitions to {action}";
    DropLastPartition => 1508u16, "HY000", "Cannot remove all partitions, use DROP TABLE instead";
    CoalesceOnlyOnHashPartition => 1509u16, "HY000", "COALESCE PARTITION can only be used on HASH/KEY partitions";
    ReorgHashOnlyOnSameNo => 1510u16, "HY000", "REORGANIZE PARTITION can only be used to reorganize partitions not to change their numbers";
    ReorgNoParam => 1511u16, "HY000", "REORGANIZE PARTITION without parameters can only be used on auto-partitioned tables using HASH PARTITIONs";
    OnlyOnRangeListPartition => 1512u16, "HY000", "DROP PARTITION can only be used on RANGE/LIST partitions";
    AddPartitionSubpart => 1513u16, "HY000", "Trying to Add partition(s) with wrong number of subpartitions";
    AddPartitionNoNewPartition => 1514u16, "HY000", "At least one partition must be added";
    CoalescePartitionNoPartition => 1515u16, "HY000", "At least one partition must be coalesced";
    ReorgPartitionNotExist => 1516u16, "HY000", "More partitions to reorganize than there are partitions";
    SameNamePartition { partition: String } => 1517u16, "HY000", "Duplicate partition name {partition}";
    ConsecutiveReorgPartitions => 1519u16, "HY000", "When reorganizing a set of partitions they must be in consecutive order";
    ReorgOutsideRange => 1520u16, "HY000", "Reorganize of range partitions cannot change total ranges except for last partition where it can extend the range";
    PartitionNoTemporary => 1562u16, "HY000", "Cannot create temporary table with partitions";
    PartitionConstDomain => 1563u16, "HY000", "Partition constant is out of partition function domain";
    PartitionFunctionIsNotAllowed => 1564u16, "HY000", "This partition function is not allowed";
    NullInValuesLessThan => 1566u16, "HY000", "Not allowed to use NULL value in VALUES LESS THAN";
    WrongPartitionName => 1567u16, "HY000", "Incorrect partition name";
    PartitionMerge => 1572u16, "HY000", "Engine cannot be used in partitioned tables";
    DirectoryIgnored { option: String } => 1618u16, "HY000", "<{option}> option ignored";
    SameNamePartitionField { column: String } => 1652u16, "HY000", "Duplicate partition field name '{column}'";
    PartitionColumnList => 1653u16, "HY000", "Inconsistency in usage of column lists for partitioning";
    WrongTypeColumnValue => 1654u16, "HY000", "Partition column values of incorrect type";
    TooManyPartitionFuncFields => 1655u16, "HY000", "Too many fields in 'list of partition fields'";
    FieldTypeNotAllowedAsPartitionField { column: String } => 1659u16, "HY000", "Field '{column}' is of a not allowed type for this type of partitioning";
    ValuesIsNotIntType { partition: String } => 1697u16, "HY000", "VALUES value for partition '{partition}' must have type INT";
    PartitionExchangeView => 1177u16, "42000", "Can't open table";
    PartitionExchangeDifferentOption { option: &'static str } => 1731u16, "HY000", "Non matching attribute '{option}' between partition and table";
    PartitionExchangePartTable { table: String } => 1732u16, "HY000", "Table to exchange with partition is partitioned: '{table}'";
    PartitionExchangeTempTable { table: String } => 1733u16, "HY000", "Table to exchange with partition is temporary: '{table}'";
    PartitionInsteadOfSubpartition => 1734u16, "HY000", "Subpartitioned table, use subpartition instead of partition";
    TablesDifferentMetadata => 1736u16, "HY000", "Tables have different definitions";
    RowDoesNotMatchPartition => 1737u16, "HY000", "Found a row that does not match the partition";
    PartitionExchangeForeignKey { table: String } => 1740u16, "HY000", "Table to exchange with partition has foreign key references: '{table}'";
    TooLongPartitionComment { partition: String, max: usize } => 1793u16, "HY000", "Comment for table partition '{partition}' is too long (max = {max})";
    DependentByPartitionFunc { column: String } => 3855u16, "HY000", "Column '{column}' has a partitioning function dependency and cannot be dropped or renamed.";

    // Parsing and binding.
    /// `near` is the rest of the statement from the offending token, cut at 80 characters.
    ParseReason { reason: String, near: String, line: usize } => 1064u16, "42000", "{reason} near '{near}' at line {line}";
    Parse { near: String, line: usize } => 1064u16, "42000", "You have an error in your SQL syntax; check the manual that corresponds to your MySQL server version for the right syntax to use near '{near}' at line {line}";
    EmptyQuery => 1065u16, "42000", "Query was empty";
    WrongFieldWithGroup { number: usize, clause: String, column: String } => 1055u16, "42000", "Expression #{number} of {clause} is not in GROUP BY clause and contains nonaggregated column '{column}' which is not functionally dependent on columns in GROUP BY clause; this is incompatible with sql_mode=only_full_group_by";
    WrongGroupField { column: String } => 1056u16, "42000", "Can't group on '{column}'";
    NoTablesUsed => 1096u16, "HY000", "No tables used";
    InvalidGroupFunction => 1111u16, "HY000", "Invalid use of group function";
    WrongValueCountOnRow { row: usize } => 1136u16, "21S01", "Column count doesn't match value count at row {row}";
    InvalidUseOfNull => 1138u16, "22004", "Invalid use of NULL value";
    MixOfGroupFuncAndFields { number: usize, clause: String, column: String } => 1140u16, "42000", "In aggregated query without GROUP BY, expression #{number} of {clause} contains nonaggregated column '{column}'; this is incompatible with sql_mode=only_full_group_by";
    UnknownAlterAlgorithm { name: String } => 1800u16, "HY000", "Unknown ALGORITHM '{name}'";
    UnknownAlterLock { name: String } => 1801u16, "HY000", "Unknown LOCK type '{name}'";
    AlterNotSupported { clause: String, instead: String } => 1845u16, "0A000", "{clause} is not supported for this operation. Try {instead}.";
    AlterNotSupportedReason { clause: String, reason: String, instead: String } => 1846u16, "0A000", "{clause} is not supported. Reason: {reason}. Try {instead}.";
    EmptyValuesRow => 3942u16, "HY000", "Each row of a VALUES clause must have at least one column, unless when used as source in an INSERT statement.";
    DefaultInValues => 3943u16, "HY000", "A VALUES clause cannot use DEFAULT values, unless used as a source in an INSERT statement.";
    MultipleIntoClauses => 3953u16, "HY000", "Multiple INTO clauses in one query block.";
    DuplicateTableLock { table: String } => 3569u16, "HY000", "Table {table} appears in multiple locking clauses.";
    TableNameNotAllowedHere { table: String } => 1250u16, "42000", "Table '{table}' from one of the SELECTs cannot be used in global ORDER clause";
    DifferentColumnCounts => 1353u16, "HY000", "In definition of view, derived table or common table expression, SELECT list and column names list have different column counts";
    MisplacedInto => 3954u16, "HY000", "Misplaced INTO clause, INTO is not allowed inside subqueries, and must be placed at end of UNION clauses.";
    UndeclaredVariable { name: String } => 1327u16, "42000", "Undeclared variable: {name}";
    NoSuchWindow { window: String } => 3579u16, "HY000", "Window name '{window}' is not defined.";
    CircularWindows => 3580u16, "HY000", "There is a circularity in the window dependency graph.";
    WindowNoChildPartitioning => 3581u16, "HY000", "A window which depends on another cannot define partitioning.";
    WindowHasFrame { window: String } => 3582u16, "HY000", "Window '{window}' has a frame definition, so cannot be referenced by another window.";
    WindowNoRedefineOrderBy { window: String, base: String } => 3583u16, "HY000", "Window '{window}' cannot inherit '{base}' since both contain an ORDER BY clause.";
    IllegalFrameStart { window: String } => 3584u16, "HY000", "Window '{window}': frame start cannot be UNBOUNDED FOLLOWING.";
    IllegalFrameEnd { window: String } => 3585u16, "HY000", "Window '{window}': frame end cannot be UNBOUNDED PRECEDING.";
    NonConstantFrameBound { window: String } => 3590u16, "HY000", "Window '{window}' has a non-constant frame bound.";
    RangeFrameOrder { window: String } => 3587u16, "HY000", "Window '{window}' with RANGE N PRECEDING/FOLLOWING frame requires exactly one deterministic ORDER BY expression, of numeric or temporal type";
    WindowRangeFrameTemporalType { window: String } => 3588u16, "HY000", "Window '{window}' with RANGE frame has ORDER BY expression of datetime type. Only INTERVAL bound value allowed.";
    WindowRangeFrameNumericType { window: String } => 3589u16, "HY000", "Window '{window}' with RANGE frame has ORDER BY expression of numeric type, INTERVAL bound value not allowed.";
    DuplicateWindow { window: String } => 3591u16, "HY000", "Window '{window}' is defined twice.";
    WindowByPosition { window: String } => 3592u16, "HY000", "Window '{window}': ORDER BY or PARTITION BY uses legacy position indication which is not supported, use expression.";
    MisplacedWindowFunction { function: String } => 3593u16, "HY000", "You cannot use the window function '{function}' in this context.'";
    MisplacedWindowAlias { name: String } => 3594u16, "HY000", "You cannot use the alias '{name}' of an expression containing a window function in this context.'";
    NestedWindowFunction { window: String } => 3595u16, "HY000", "You cannot nest a window function in the specification of window '{window}'.";
    IntervalInRows { window: String } => 3596u16, "HY000", "Window '{window}': INTERVAL can only be used with RANGE frames.";
    OuterReferenceInWindow { column: String } => 6432u16, "HY000", "Outer reference {column} in window's ORDER BY or PARTITION BY clause not allowed.";
    DistinctOrderByAggregate { number: usize } => 3066u16, "HY000", "Expression #{number} of ORDER BY clause is not in SELECT list, contains aggregate function; this is incompatible with DISTINCT";
    InvalidYearWidth => 1818u16, "HY000", "Invalid display width. Use YEAR instead.";
    NoPartitionForValue { value: String } => 1526u16, "HY000", "Table has no partition for value {value}";
    PartitionFieldMissing => 1488u16, "HY000", "Field in list of fields for partition function not found in table";
    RowOutsidePartitions => 1748u16, "HY000", "Found a row not matching the given partition set";
    UnknownPartition { partition: String, table: String } => 1735u16, "HY000", "Unknown partition '{partition}' in table '{table}'";
    PartitionClauseOnNonpartitioned => 1747u16, "HY000", "PARTITION () clause on non partitioned table";
    UpdateWithoutKey => 1175u16, "HY000", "You are using safe update mode and you tried to update a table without a WHERE that uses a KEY column. ";
    WrongPlacement { option: &'static str } => 1234u16, "42000", "Incorrect usage/placement of '{option}'";
    WrongUsage { left: String, right: String } => 1221u16, "HY000", "Incorrect usage of {left} and {right}";
    WrongNumberOfColumns => 1222u16, "21000", "The used SELECT statements have a different number of columns";
    OperandColumns { columns: usize } => 1241u16, "21000", "Operand should contain {columns} column(s)";
    TableFunctionMustHaveAlias => 3667u16, "42000", "Every table function must have an alias";
    DerivedMustHaveAlias => 1248u16, "42000", "Every derived table must have its own alias";
    MultiUpdateKeyConflict { first: String, second: String } => 1706u16, "HY000", "Primary key/partition key update is not allowed since the table is updated both as '{first}' and '{second}'.";
    NonUpdatableTable { table: String, statement: &'static str } => 1288u16, "HY000", "The target table {table} of the {statement} is not updatable";
    DistinctOrderBy { number: usize, column: String } => 3065u16, "HY000", "Expression #{number} of ORDER BY clause is not in SELECT list, references column '{column}' which is not in SELECT list; this is incompatible with DISTINCT";
    OrderByAggregate { number: usize } => 3029u16, "HY000", "Expression #{number} of ORDER BY contains aggregate function and applies to the result of a non-aggregated query";
    AggregateOrderUnion { number: usize } => 3028u16, "HY000", "Expression #{number} of ORDER BY contains aggregate function and applies to a UNION, EXCEPT or INTERSECT";
    RecursionWithoutUnion { name: String } => 3573u16, "HY000", "Recursive Common Table Expression '{name}' should contain a UNION";
    RecursionWithoutSeed { name: String } => 3574u16, "HY000", "Recursive Common Table Expression '{name}' should have one or more non-recursive query blocks followed by one or more recursive ones";
    RecursionWithAggregate { name: String } => 3575u16, "HY000", "Recursive Common Table Expression '{name}' can contain neither aggregation nor window functions in recursive query block";
    CteRecursiveForbiddenJoinOrder { name: String } => 3576u16, "HY000", "In recursive query block of Recursive Common Table Expression '{name}', the recursive table must neither be in the right argument of a LEFT JOIN, nor be forced to be non-first with join order hints";
    CteRecursiveRequiresSingleReference { name: String } => 3577u16, "HY000", "In recursive query block of Recursive Common Table Expression '{name}', the recursive table must be referenced only once, and not in any subquery";
    RecursionInSetOperation => 4114u16, "HY000", "Recursive table reference in EXCEPT or INTERSECT operand is not allowed.";
    NotGroupingColumn { number: usize } => 3602u16, "HY000", "Argument #{number} of GROUPING function is not in GROUP BY";
    ReservedSyntax => 1382u16, "42000", "The 'NAME_CONST' syntax is reserved for purposes internal to the MySQL server";
    ExplainIntoImplicitFormat => 6006u16, "0A000", "EXPLAIN INTO does not support implicit FORMAT.";
    ExplainIntoFormat { format: String } => 6007u16, "0A000", "EXPLAIN INTO does not support FORMAT={format}.";
    ExplainIntoForConnection => 6009u16, "0A000", "EXPLAIN FOR CONNECTION does not support the INTO clause.";
    ExplainNotSupported => 3012u16, "HY000", "EXPLAIN FOR CONNECTION command is supported only for SELECT/UPDATE/INSERT/DELETE/REPLACE";
    UnresolvedTableLock { table: String } => 3568u16, "HY000", "Unresolved table name `{table}` in locking clause.";
    ParseErrorInDigestFn { reason: String } => 3676u16, "HY000", "Could not parse argument to digest function: \"{reason}\".";

    // Views. `view` is `db.view`.
    ColumnNotUpdatable { column: String } => 1348u16, "HY000", "Column '{column}' is not updatable";
    ViewSelectClause { clause: &'static str } => 1350u16, "HY000", "View's SELECT contains a '{clause}' clause";
    ViewSelectVariable => 1351u16, "HY000", "View's SELECT contains a variable or parameter";
    ViewInvalid { view: String } => 1356u16, "HY000", "View '{view}' references invalid table(s) or column(s) or function(s) or definer/invoker of view lack rights to use them";
    CheckOptionOnReadOnlyView { view: String } => 1368u16, "HY000", "CHECK OPTION on non-updatable view '{view}'";
    CheckOptionFailed { view: String } => 1369u16, "HY000", "CHECK OPTION failed '{view}'";
    ViewMultiUpdate { view: String } => 1393u16, "HY000", "Can not modify more than one base table through a join view '{view}'";
    JoinViewWithoutColumns { view: String } => 1394u16, "HY000", "Can not insert into join view '{view}' without fields list";
    DeleteFromJoinView { view: String } => 1395u16, "HY000", "Can not delete from join view '{view}'";
    ViewColumnWithoutDefault { view: String } => 1423u16, "HY000", "Field of view '{view}' underlying table doesn't have a default value";
    NoSuchDefiner { user: String, host: String } => 1449u16, "HY000", "The user specified as a definer ('{user}'@'{host}') does not exist";
    ViewRecursion { db: String, view: String } => 1462u16, "HY000", "`{db}`.`{view}` contains view recursion";
    NotInsertable { table: String, statement: &'static str } => 1471u16, "HY000", "The target table {table} of the {statement} is not insertable-into";
    ViewNoExplain => 1345u16, "HY000", "EXPLAIN/SHOW can not be issued; lacking privileges for underlying table";
    ViewSelectTmptable { table: String } => 1352u16, "HY000", "View's SELECT refers to a temporary table '{table}'";
    ForbidSchemaChange { from: String, to: String } => 1450u16, "HY000", "Changing schema from '{from}' to '{to}' is not allowed.";

    TooManyTables => 1116u16, "HY000", "Too many tables; MySQL can only use 61 tables in a join";
    TooDeep => 1436u16, "HY000", "Thread stack overrun: the statement is nested too deeply";

    // Writes.
    DupEntry { entry: String, key: String } => 1062u16, "23000", "Duplicate entry '{entry}' for key '{key}'";
    TooFewRecords { row: usize } => 1261u16, "01000", "Row {row} doesn't contain data for all columns";
    NullToNotNull { column: String, row: usize } => 1263u16, "22004", "Column set to default value; NULL supplied to NOT NULL column '{column}' at row {row}";
    TooManyRecords { row: usize } => 1262u16, "01000", "Row {row} was truncated; it contained more data than there were input columns";
    NoDefaultForField { column: String } => 1364u16, "HY000", "Field '{column}' doesn't have a default value";
    AutoIncrementFailed => 1467u16, "HY000", "Failed to read auto-increment value from storage engine";

    UnknownExplainFormat { name: String } => 1791u16, "HY000", "Unknown EXPLAIN format name: '{name}'";

    // Variables.
    UnknownVariable { name: String } => 1193u16, "HY000", "Unknown system variable '{name}'";
    SessionVariable { name: String } => 1228u16, "HY000", "Variable '{name}' is a SESSION variable and can't be used with SET GLOBAL";
    ReadOnlySessionVariable { name: &'static str } => 1621u16, "HY000", "SESSION variable '{name}' is read-only. Use SET GLOBAL to assign the value";
    GlobalVariable { name: String } => 1229u16, "HY000", "Variable '{name}' is a GLOBAL variable and should be set with SET GLOBAL";
    WrongValueForVariable { name: String, value: String } => 1231u16, "42000", "Variable '{name}' can't be set to the value of '{value}'";
    WrongTypeForVariable { name: String } => 1232u16, "42000", "Incorrect argument type to variable '{name}'";
    /// `scope` is `read only`, `GLOBAL` or `SESSION`.
    IncorrectVariableScope { name: String, scope: &'static str } => 1238u16, "HY000", "Variable '{name}' is a {scope} variable";
    VariableNotPersisted { name: String } => 3615u16, "HY000", "Variable {name} does not exist in persisted config file";
    PersistOnlyAccessDenied => 3630u16, "42000", "Access denied; you need SYSTEM_VARIABLES_ADMIN and PERSIST_RO_VARIABLES_ADMIN privileges for this operation";
    /// `offline_mode` is on. Logins succeed again once an administrator turns it off.
    ServerOfflineMode => 3032u16, "HY000", "The server is currently in offline mode", retry = Connection;
    InitConnectFailed { id: u64, db: Box<str>, user: String, host: String } => 1184u16, "08S01", "Aborted connection {id} to db: '{db}' user: '{user}' host: '{host}' (init_connect command failed)";
    InvalidCast { to: &'static str } => 3998u16, "HY000", "Cannot cast value to {to}.";
    UnknownKeyCache { name: String } => 1284u16, "HY000", "Unknown key cache '{name}'";

    // Transactions and execution.
    /// A row lock was not granted within `innodb_lock_wait_timeout`, or a table lock within
    /// `lock_wait_timeout`.
    LockWaitTimeout => 1205u16, "HY000", "Lock wait timeout exceeded; try restarting transaction", retry = Statement;
    /// The transaction was chosen as the victim of a deadlock, and was rolled back.
    Deadlock => 1213u16, "40001", "Deadlock found when trying to get lock; try restarting transaction", retry = Transaction;
    /// A lock of the transaction was lost or has expired, usually because a node failed or stalled. The
    /// transaction was rolled back, like the victim of a deadlock.
    LockLost => 1213u16, "40001", "A lock that the transaction held was lost; try restarting transaction", retry = Transaction;
    /// The [proxy](../operating/proxy.md) has moved the session to another node. The transaction was rolled
    /// back.
    TransactionLost => 1213u16, "40001", "The server of the transaction was lost; try restarting transaction", retry = Transaction;
    /// A node has refused a [proxy](../operating/proxy.md) or one of its sessions. The message gives the
    /// reason.
    ProxyRefused { reason: String } => 1105u16, "HY000", "{reason}";
    QueryInterrupted => 1317u16, "70100", "Query execution was interrupted";
    TransactionInProgress => 1568u16, "25001", "Transaction characteristics can't be changed while a transaction is in progress";
    BinlogUnsafeSystemFunction => 1674u16, "HY000", "Statement is unsafe because it uses a system function that may return a different value on the replica.";
    SqlLogBinInTransaction => 1694u16, "HY000", "Cannot modify @@session.sql_log_bin inside a transaction";
    SqlLogBinInStoredFunction => 1695u16, "HY000", "Cannot change the sql_log_bin inside a stored function or trigger";
    VariableNotSettableInTransaction { name: String } => 1766u16, "HY000", "The system variable {name} cannot be set when there is an ongoing transaction.";
    XaUnknownXid => 1397u16, "XAE04", "XAER_NOTA: Unknown XID";
    XaInvalidArguments => 1398u16, "XAE05", "XAER_INVAL: Invalid arguments (or unsupported command)";
    XaWrongState { state: &'static str } => 1399u16, "XAE07", "XAER_RMFAIL: The command cannot be executed when global transaction is in the  {state} state";
    XaOutside => 1400u16, "XAE09", "XAER_OUTSIDE: Some work is done outside global transaction";
    XaBranchError => 1401u16, "XAE03", "XAER_RMERR: Fatal error occurred in the transaction branch - check your data for consistency";
    /// The XA branch could not be prepared or committed, and was rolled back.
    XaRolledBack => 1402u16, "XA100", "XA_RBROLLBACK: Transaction branch was rolled back", retry = Transaction;
    XaDuplicateXid => 1440u16, "XAE08", "XAER_DUPID: The XID already exists";
    /// The XA branch was rolled back after error 1213. End it with `XA ROLLBACK`.
    XaDeadlock => 1614u16, "XA102", "XA_RBDEADLOCK: Transaction branch was rolled back: deadlock was detected", retry = Transaction;
    /// The prepared XA branch could not be decided at this moment, and is still prepared. Repeat `XA COMMIT`
    /// or `XA ROLLBACK`.
    XaRetry => 3197u16, "HY000", "The resource manager is not able to commit the transaction branch at this time. Please retry later.", retry = Statement;
    XaTemporaryTable => 4091u16, "HY000", "XA: Temporary tables cannot be accessed inside XA transactions when xa_detach_on_prepare=ON";
    ReadOnlyTransaction => 1792u16, "25006", "Cannot execute statement in a READ ONLY transaction.";
    QueryTimeout => 3024u16, "HY000", "Query execution was interrupted, maximum statement execution time exceeded";
    /// A locking read with `NOWAIT` met a locked row.
    LockNowait => 3572u16, "HY000", "Statement aborted because lock(s) could not be acquired immediately and NOWAIT is set.", retry = Statement;
    /// A row is larger than the stores accept in one Raft entry. See the [size
    /// limits](../guides/tuning.md#size-limits).
    RowTooLargeForStore { bytes: u64 } => 8025u16, "HY000", "Row is too large for the store: {bytes} bytes exceed its maximum Raft entry size";
    /// A primary key or an index entry exceeds TiKV's `storage.max-key-size`.
    KeyTooLargeForStore { bytes: u64, limit_bytes: u64 } => 1071u16, "42000", "Specified key was too long for the store: it is {bytes} bytes when encoded, and max-key-size is {limit_bytes} bytes";
    /// The node has no schema lease or cannot load the catalog, usually because it has lost contact with the
    /// majority. Another node may be able to run the statement.
    SchemaOutOfDate => 8027u16, "HY000", "Information schema is out of date: this server could not renew its schema lease or load the catalog", retry = Statement;
    /// A table was created, rebuilt or repartitioned after the snapshot of the transaction was taken. The
    /// transaction is still open, but cannot read that table.
    TableDefinitionChanged => 1412u16, "HY000", "Table definition has changed, please retry transaction", retry = Transaction;
    /// A schema change or a table lock kept the statement from using a table.
    TableChanging => 1205u16, "HY000", "Lock wait timeout exceeded; try restarting transaction", retry = Statement;
    /// The definition of a table changed between the start of a statement and its commit. Nothing was
    /// committed.
    SchemaChanged => 8028u16, "HY000", "Information schema is changed during the execution of the statement. Try again", retry = Transaction;
    /// The statement cannot spill, and has exceeded `rutile_mem_quota_query` or the quota of its account,
    /// resource group or server. See the [memory limits](../guides/tuning.md#memory-limits).
    MemoryQuotaExceeded => 8175u16, "HY000", "Your query has been cancelled due to exceeding the allowed memory limit for a single SQL query. Please try narrowing your query scope or increase rutile_mem_quota_query and try again.";
    /// The statement would exceed a [limit on definitions](../operating/sizing.md#limits-on-definitions).
    DefinitionLimitReached { scope: String, bytes: usize, variable: &'static str, bytes_max: usize } => 9180u16, "HY000", "The definitions of {scope} would take {bytes} bytes of memory, but {variable} allows {bytes_max}. Drop tables, views or stored programs, or raise that global variable";
    /// Open transactions keep so many earlier definitions in memory that a [limit on
    /// definitions](../operating/sizing.md#limits-on-definitions) is exceeded.
    OldDefinitionsInUse { bytes: usize, variable: &'static str } => 9180u16, "HY000", "Sessions still hold {bytes} bytes of dropped or replaced definitions, which is more than {variable} allows. End old transactions and idle sessions, or raise that global variable";
    /// The process was close to its `memory-limit`, and cancelled its largest statement.
    ServerMemoryExceeded => 8176u16, "HY000", "Your query has been cancelled because the server is running out of memory and this query is using the most. Please try narrowing your query scope or try again later.", retry = Statement;
    /// The node sent a commit to the stores, but did not learn the result. It then closes the connection, so
    /// that the error cannot be mistaken for a failed statement in a transaction that is still open. After a
    /// schema change, the connection may stay open.
    ResultUndetermined => 1105u16, "HY000", "result undetermined: the transaction may or may not have been committed", retry = UnknownOutcome;
    /// The SQL server refuses to start on a [TiKV cluster](../operating/tikv.md) that TiDB uses.
    ForeignData { key: String } => 1105u16, "HY000", "This TiKV cluster holds TiDB's data (key {key}), which Rutile would destroy; give Rutile a cluster of its own";
    /// The cluster or a table is in a [format from before
    /// 0.5.0](../operating/upgrades.md#data-from-before-050).
    OldData { subject: String } => 1105u16, "HY000", "{subject} comes from a release before 0.5.0, whose data is not supported; dump it with Rutile 0.5.0, and load the dump";
    /// The [upgrade](../operating/upgrades.md#finalize-an-upgrade) cannot be finalized yet, for example
    /// because a process still runs the older release.
    UpgradeRefused { reason: String } => 9170u16, "HY000", "The upgrade cannot be finalized: {reason}";
    /// Another SQL server did not answer. A `KILL` of one of its connections may still take effect. As a
    /// warning, it means that the rows of that server are missing from a monitoring table.
    ServerUnreachable { address: String, reason: String } => 1105u16, "HY000", "The SQL server at {address} is unreachable: {reason}", retry = UnknownOutcome;
    /// The placement driver (PD) had no reachable leader for as long as the statement waited.
    PdUnavailable { reason: String } => 9001u16, "HY000", "Placement driver is unavailable: {reason}", retry = Statement;
    /// A region had no reachable leader for as long as the statement waited. `rutile doctor` shows the cause.
    RegionUnavailable { reason: String } => 9005u16, "HY000", "Region is unavailable: {reason}", retry = Statement;
    /// A store refuses writes because its disk is full. A retry succeeds only once it has space again.
    DiskFull { reason: String } => 9005u16, "HY000", "Region is unavailable: {reason}", retry = Statement;
    /// An optimistic transaction met the write of another transaction, or an autocommit statement met
    /// conflicts in all of its attempts. A read of row versions that garbage collection has removed also
    /// fails with this error.
    WriteConflict { detail: String } => 9007u16, "HY000", "Write conflict, {detail} [try again later]", retry = Transaction;
    TableNotLockedForWrite { table: String } => 1099u16, "HY000", "Table '{table}' was locked with a READ lock and can't be updated";
    TableNotLocked { table: String } => 1100u16, "HY000", "Table '{table}' was not locked with LOCK TABLES";
    WrongLockOfSystemTable => 1428u16, "HY000", "You can't combine write-locking of system tables with other tables or lock types";
    RecordFileFull { table: String } => 1114u16, "HY000", "The table '{table}' is full";
    TooManyRows => 1172u16, "42000", "Result consisted of more than one row";
    LockOrActiveTransaction => 1192u16, "HY000", "Can't execute the given command because you have active locked tables or an active transaction";
    CantUpdateWithReadlock => 1223u16, "HY000", "Can't execute the query because you have a conflicting read lock";
    /// The time in `AS OF TIMESTAMP` cannot be read, for example because it is older than
    /// `rutile_history_retention`. See [Undo mistakes](../guides/undo.md).
    InvalidAsOfTimestamp { reason: String } => 8135u16, "HY000", "invalid as of timestamp: {reason}";

    // Administration: DDL jobs, backup, recovery, consistency checks and plan bindings.
    NamesDifferInCase { name: String, earlier: String } => 1050u16, "42S01", "'{name}' and '{earlier}' differ only in letter case, so they would be the same object here: rename one of them";
    RestoredTableExists { db: String, table: String } => 1050u16, "42S01", "Table '{db}.{table}' already exists: drop it, or restore AS another name";
    /// The two statements of `CREATE BINDING` differ in more than their hints.
    BindingStatementsDiffer => 1105u16, "HY000", "A binding's two statements must be the same but for their hints";
    /// A note of `EXPLAIN`: the statement keeps its [plan baseline](../guides/tuning.md#plan-baselines).
    ExplainsBaseline => 1105u16, "HY000", "This is the plan of the statement's baseline. The latest statistics give another plan, which replaces it once it proves faster; see rutile_keep_plans";
    /// A note of `EXPLAIN`: the plan comes from the plan cache.
    ExplainsCachedPlan => 1105u16, "HY000", "This is the statement's cached plan, which was chosen for similar values";
    /// The [recycle bin](../guides/undo.md#the-recycle-bin) has no such entry, or the account may not see it.
    NotInRecycleBin { object: String } => 1105u16, "HY000", "Can't find {object} in the recycle bin: see SHOW RECYCLEBIN, which lists all entries only with the global SELECT privilege";
    /// The digest in a statement about a [plan binding](../guides/tuning.md#plan-bindings) is malformed.
    InvalidBindingDigest { digest: String } => 1105u16, "HY000", "'{digest}' is not a valid digest: see SHOW BINDINGS";
    /// A [backup, restore](../operating/backup.md) or [export](../guides/export.md) has failed. The message
    /// gives the reason.
    BackupFailed { operation: &'static str, reason: String } => 8124u16, "HY000", "{operation}: {reason}";
    /// [Row expiry](../guides/row-expiry.md) needs a `DATE`, `DATETIME` or `TIMESTAMP` column.
    TtlColumnType { column: String } => 8148u16, "HY000", "Field '{column}' is of a not supported type for TTL config, expect DATETIME, DATE or TIMESTAMP";
    /// The `TTL` option of the table uses the column. Run `ALTER TABLE … REMOVE TTL` first.
    TtlColumnNeeded { column: String } => 8149u16, "HY000", "Cannot drop column '{column}': needed in TTL config";
    /// An option of row expiry, such as `TTL_ENABLE`, needs the `TTL` option.
    TtlOptionWithoutTtl { option: &'static str } => 8150u16, "HY000", "Cannot set {option} on a table without TTL config";
    /// The rows of a temporary table cannot expire.
    TtlOnTemporaryTable => 8151u16, "HY000", "Set TTL for temporary table is not allowed";
    /// The rows of a table that a foreign key references cannot expire.
    TtlOnParentTable => 8152u16, "HY000", "Set TTL for a table referenced by foreign key is not allowed";
    /// [`FLASHBACK TRANSACTION`](../guides/undo.md#undo-one-transaction) has changed nothing. The message
    /// names the first obstacle.
    CannotUndo { id: u64, reason: String } => 9130u16, "HY000", "Cannot undo transaction {id}: {reason}";
    /// A warning of `FLASHBACK TRANSACTION … SKIP CONFLICTS`: a row has changed since, and was left as it is.
    ConflictSkipped { conflict: String } => 9131u16, "HY000", "Skipped a conflict in {conflict}";
    /// The bounds or the number of regions in [`SPLIT TABLE`](../guides/hot-spots.md) are invalid.
    InvalidSplit { reason: String } => 8212u16, "HY000", "Failed to split region ranges: {reason}";
    /// A [schema change](../guides/schema-changes.md) was given up, because each server that ran it stopped.
    DdlJobInterrupted { times: u32 } => 8214u16, "HY000", "Cancelled DDL job: its server stopped {times} times before the job made progress; check the servers' logs and memory";
    /// The job of the statement was cancelled, for example with `ADMIN CANCEL DDL JOBS`.
    CancelledDdlJob => 8214u16, "HY000", "Cancelled DDL job";
    /// A column or a value breaks a rule of [`AUTO_RANDOM`](../guides/hot-spots.md).
    InvalidAutoRandom { reason: String } => 8216u16, "HY000", "Invalid auto random: {reason}";
    /// `ADMIN CHECK TABLE` has found an index that disagrees with the rows of its table.
    DataInconsistent { table: String, index: String, fault: String } => 8223u16, "HY000", "data inconsistency in table: {table}, index: {index}: {fault}";
    /// No job has this id. `ADMIN SHOW DDL JOBS` lists the jobs.
    DdlJobNotFound { id: i64 } => 8224u16, "HY000", "DDL Job:{id} not found";
    /// `ADMIN CANCEL DDL JOBS` names a job that has ended.
    CancelFinishedDdlJob { id: i64 } => 8225u16, "HY000", "This job:{id} is finished, so can't be cancelled";
    /// `ADMIN CANCEL DDL JOBS` names a job that can no longer be rolled back.
    CannotCancelDdlJob { id: i64 } => 8226u16, "HY000", "This job:{id} is almost finished, can't be cancelled now";
    /// `ADMIN PAUSE DDL JOBS` names a job whose pause would keep writes to its table waiting.
    CannotPauseBlockingDdlJob { id: i64 } => 8260u16, "HY000", "Job [{id}] can't be paused: it is blocking writes to its table";
    /// `ADMIN PAUSE DDL JOBS` names a job that is being rolled back or is almost done.
    CannotPauseDdlJob { id: i64, state: &'static str } => 8260u16, "HY000", "Job [{id}] can't be paused: it is {state}";
    /// A job that has ended cannot be paused, resumed or altered.
    DdlJobFinished { id: i64, done: &'static str } => 8260u16, "HY000", "Job [{id}] can't be {done}: it is finished";
    /// `ADMIN RESUME DDL JOBS` names a job that is not paused.
    CannotResumeDdlJob { id: i64 } => 8261u16, "HY000", "Job [{id}] can't be resumed: it is not paused";

    // Conditions reported only as warnings or notes.
    OptimizerHintSyntax { near: String, line: usize } => 1064u16, "42000", "Optimizer hint syntax error near '{near}' at line {line}";
    LastAdministrator { account: String } => 1396u16, "HY000", "Cannot remove {account}, the last administrator. First create another account, such as 'root'@'localhost', and GRANT ALL ON *.* to it WITH GRANT OPTION";
    GrantTableInTransaction => 1179u16, "25000", "A deletion from a grant table cannot be rolled back, so it is not allowed in a transaction, stored function or trigger. Run it with autocommit on, or use REVOKE or DROP USER";
    /// A warning: the statement has changed a temporary table that hides the grant table.
    GrantTableIsCopy { table: &'static str } => 1105u16, "HY000", "No account was changed, because this session has a private copy of mysql.{table}. Use REVOKE or DROP USER";
    /// A note: a write to a time zone table, such as one by `mysql_tzinfo_to_sql`, was ignored.
    TimeZonesBuiltIn => 1105u16, "HY000", "Time zones are built in and need not be loaded; the time zone tables were not changed";
    /// A warning: an account in the rows written to the grant tables could not be imported.
    AccountSkipped { account: String, reason: String } => 1105u16, "HY000", "Account {account} was skipped: {reason}";
    /// A warning: imported or restored accounts have [partial
    /// revokes](../operating/security.md#partial-revokes).
    PartialRevokesEnabled => 1105u16, "HY000", "partial_revokes was turned on, because the new accounts depend on it; '%' and '_' in database grants are no longer wildcards";
    /// A warning of `RESTORE`: the restored state is older than the requested time.
    EarlierBackupRestored { time: String } => 1105u16, "HY000", "No log backup covers the requested time; restoring the backup taken at {time}";
    /// A warning: a trigger, routine or event was left out, because another one has its name.
    ProgramNotRestored { kind: &'static str, name: String } => 1105u16, "HY000", "{kind} {name} is not restored because the name is in use";
    /// A warning: a table was restored without one of its foreign keys.
    ForeignKeyNotRestored { key: String } => 1105u16, "HY000", "Foreign key {key} is not restored because its parent table is not restored";
    /// A warning: an object in a [clone](../guides/clones.md) or another copy still refers to something
    /// outside that copy.
    CopyReachesOutside { kind: &'static str, name: String, uses: String } => 9140u16, "HY000", "{kind} {name} may affect the original or other data outside the copy: it uses {uses}";
    /// A warning: a clone or a restore has left an object out, such as an invalid view.
    ObjectLeftOut { object: String, reason: String } => 9141u16, "HY000", "{object} is left out because {reason}";
    /// A [clone](../guides/clones.md) has failed. The message gives the reason.
    CloneFailed { reason: String } => 9142u16, "HY000", "The clone cannot be completed: {reason}";
    /// The warnings of a clone, as its job records them.
    CloneHasWarnings { warnings: String } => 9143u16, "HY000", "The clone was completed with warnings: {warnings}";
    /// A warning: [row expiry](../guides/row-expiry.md) is off in a copied or recovered table, so that its
    /// old rows are not deleted at once.
    TtlDisabled { table: String } => 1105u16, "HY000", "Row expiry of table '{table}' is disabled; enable it with ALTER TABLE ... TTL_ENABLE = 'ON'";
    /// A warning of `RESTORE`: an event from another cluster does not run until it is enabled.
    EventDisabled { event: String } => 1105u16, "HY000", "Event {event} is disabled, because the backup is of another cluster; start it with ALTER EVENT {event} ENABLE";
    /// A warning of `RESTORE`: a global variable had another value in the cluster of the backup. `rutile
    /// restore` prints the text after the first colon as a statement.
    SettingDiffers { statement: String } => 9145u16, "HY000", "A setting differs from that of the backup's cluster. To adopt it: {statement}";
    /// A warning of `RESTORE`: the global variables could not be compared with those of the backup's cluster.
    SettingsUnknown => 9146u16, "HY000", "The backup does not record the global settings of its cluster. Compare time_zone, sql_mode and the others by hand";
    /// A warning of `BACKUP`: the changes since the last backup can no longer be read, so this backup is a
    /// full one.
    FallbackToFullBackup { time: String } => 1105u16, "HY000", "Taking a full backup: the versions at {time} have been garbage collected (see KEEP_VERSIONS; a full disk also releases them)";
    /// A warning of `BACKUP` after a [late commit](../operating/monitoring.md#late-commits).
    FullBackupAfterIncident => 1105u16, "HY000", "Taking a full backup: the earlier backups may lack a transaction";
    /// A warning of `BACKUP` after a [recovery from the loss of a
    /// majority](../operating/backup.md#after-a-recovery).
    FullBackupAfterRecovery { time: String } => 1105u16, "HY000", "Taking a full backup: the cluster was recovered. The earlier timeline can be restored AS OF any time up to {time}";
    /// A warning of `RESTORE`: the restored time follows a [late
    /// commit](../operating/monitoring.md#late-commits).
    IncompleteBackupRestored { time: String } => 1105u16, "HY000", "The backup may lack a transaction that committed at {time}; earlier times are complete";
    /// A [late commit](../operating/monitoring.md#late-commits) has left a gap in a change feed, so its
    /// consumer must not continue.
    LateCommit { commit_ts: u64, resolved_ts: u64 } => 1105u16, "HY000", "A transaction is missing from the change feed: it committed at timestamp {commit_ts} after {resolved_ts} was resolved";
    /// A warning of `BACKUP`: it has completed an earlier backup, which holds the state of the given time.
    InterruptedBackupResumed { time: String } => 1105u16, "HY000", "Resumed the interrupted backup of {time}";
    AutoConvert { column: String, from: String, to: String } => 1246u16, "HY000", "Converting column '{column}' from {from} to {to}";
    UsingOtherHandler { engine: String, table: String } => 1266u16, "HY000", "Using storage engine {engine} for table '{table}'";
    DeprecatedMaxLengthForSortData => 1287u16, "HY000", "'@@max_length_for_sort_data' is deprecated and will be removed in a future release.";
    DeprecatedSqlCalcFoundRows => 1287u16, "HY000", "SQL_CALC_FOUND_ROWS is deprecated and will be removed in a future release. Consider using two separate queries instead.";
    DeprecatedUtf8Alias => 3719u16, "HY000", "'utf8' is currently an alias for the character set UTF8MB3, but will be an alias for UTF8MB4 in a future release. Please consider using UTF8MB4 in order to be unambiguous.";
    InvalidDefaultUtf8mb4Collation { collation: String } => 3721u16, "HY000", "Invalid default collation {collation}: utf8mb4_0900_ai_ci or utf8mb4_general_ci expected";
    DeprecatedNational => 3720u16, "HY000", "NATIONAL/NCHAR/NVARCHAR implies the character set UTF8MB3, which will be replaced by UTF8MB4 in a future release. Please consider using CHAR(x) CHARACTER SET UTF8MB4 in order to be unambiguous.";
    DeprecatedZerofill => 1681u16, "HY000", "The ZEROFILL attribute is deprecated and will be removed in a future release. Use the LPAD function to zero-pad numbers, or store the formatted numbers in a CHAR column.";
    DeprecatedDisplayWidth => 1681u16, "HY000", "Integer display width is deprecated and will be removed in a future release.";
    DeprecatedFloatDigits => 1681u16, "HY000", "Specifying number of digits for floating point data types is deprecated and will be removed in a future release.";
    DeprecatedUnsigned => 1681u16, "HY000", "UNSIGNED for decimal and floating point data types is deprecated and support for it will be removed in a future release.";
    DeprecatedSyntax { syntax: String } => 1681u16, "HY000", "'{syntax}' is deprecated and will be removed in a future release.";
    DeprecatedFoundRows => 1287u16, "HY000", "FOUND_ROWS() is deprecated and will be removed in a future release. Consider using COUNT(*) instead.";
    DeprecatedWithReplacement { syntax: String, replacement: String } => 1287u16, "HY000", "'{syntax}' is deprecated and will be removed in a future release. Please use {replacement} instead";
    DeprecatedUtf8mb3Collation { suffix: String } => 3778u16, "HY000", "'utf8mb3_{suffix}' is a collation of the deprecated character set UTF8MB3. Please consider using UTF8MB4 with an appropriate collation instead.";
    DeprecatedSuperPrivilege => 1287u16, "HY000", "The SUPER privilege identifier is deprecated";
    DeprecatedUserSetExpr => 1287u16, "HY000", "Setting user variables within expressions is deprecated and will be removed in a future release. Consider alternatives: 'SET variable=expression, ...', or 'SELECT expression(s) INTO variables(s)'.";
    DeprecatedVariable { name: String } => 1287u16, "HY000", "'{name}' is deprecated and will be removed in a future release.";
    CannotConvertToUtf8mb3 { text: String } => 1300u16, "HY000", "Cannot convert string '{text}' from utf8mb4 to utf8mb3";
    SpFetchNoData => 1329u16, "02000", "No data - zero rows fetched, selected, or processed";
    ViewMerge => 1354u16, "HY000", "View merge algorithm can't be used here for now (assumed undefined algorithm)";
    ViewWithoutKey => 1355u16, "HY000", "View being updated does not have complete key of underlying table in it";
    AmbiguousFieldTerm => 1475u16, "HY000", "First character of the FIELDS TERMINATED string is ambiguous; please use non-optional and non-empty FIELDS ENCLOSED BY";
    DeprecatedSysvarUpdate { name: String } => 1681u16, "HY000", "Updating '{name}' is deprecated. It will be made read-only in a future release.";
    NotCompleteRollbackWithCreatedTempTable => 1751u16, "HY000", "The creation of some temporary tables could not be rolled back.";
    NotCompleteRollbackWithDroppedTempTable => 1752u16, "HY000", "The dropping of some temporary tables could not be rolled back.";
    LegacySyntaxConverted { verb: &'static str } => 3005u16, "HY000", "{verb} DELAYED is no longer supported. The statement was converted to {verb}.";
    DeprecatedSqlMode => 3090u16, "HY000", "Changing sql mode 'PAD_CHAR_TO_FULL_LENGTH' is deprecated. It will be removed in a future release.";
    UnsupportedMaxExecutionTime => 3125u16, "HY000", "MAX_EXECUTION_TIME hint is supported by top-level standalone SELECT statements only";
    ConflictingHint { hint: String } => 3126u16, "HY000", "Hint {hint} is ignored as conflicting/duplicated";
    UnknownQbName { block: String, hint: String } => 3127u16, "HY000", "Query block name `{block}` is not found for {hint} hint";
    UnresolvedHintName { name: String, hint: String } => 3128u16, "HY000", "Unresolved name {name} for {hint} hint";
    UnresolvedHintTable { table: String, place: String, hint: String } => 3128u16, "HY000", "Unresolved name `{table}`{place} for {hint} hint";
    UnresolvedSetVarName { name: String } => 3128u16, "HY000", "Unresolved name '{name}' for SET_VAR hint";
    SqlModeMerged => 3135u16, "HY000", "'NO_ZERO_DATE', 'NO_ZERO_IN_DATE' and 'ERROR_FOR_DIVISION_BY_ZERO' sql modes should be used with strict mode. They will be merged with strict mode in a future release.";
    NotHintUpdatableVariable { name: String } => 3637u16, "HY000", "Variable '{name}' cannot be set using SET_VAR hint.";
    ResourceGroupExists { name: String } => 3650u16, "HY000", "Resource Group '{name}' exists";
    InvalidThreadPriority { priority: i64, kind: &'static str, name: String, min: i64, max: i64 } => 3654u16, "HY000", "Invalid thread priority value {priority} for {kind} resource group {name}. Allowed range is [{min}, {max}].";
    DefaultResourceGroup { operation: &'static str } => 3655u16, "HY000", "{operation} operation is disallowed on default resource groups.";
    /// The account has reached one of its [account limits](../guides/tuning.md#account-limits). A retry
    /// succeeds only once the account uses less.
    AccountLimitReached { limit: &'static str, max: u64 } => 1226u16, "42000", "The account has exceeded the '{limit}' resource (current value: {max}). An administrator can raise it in the ACCOUNT_LIMIT of the account's resource group", retry = Statement;
    ResourceGroupBusy { name: String } => 3656u16, "HY000", "Resource group {name} is busy.";
    ResourceGroupDisabled { name: String } => 3657u16, "HY000", "Resource group {name} is disabled.";
    SystemResourceGroup { name: String, id: u64 } => 3661u16, "HY000", "Unable to bind resource group {name} with thread id ({id}).(System resource group can't be applied to user thread.).";
    /// The statement ran for longer than the `QUERY_LIMIT` of its [resource
    /// group](../guides/tuning.md#resource-groups), or the `STATEMENT_TIMEOUT` of its account.
    RunawayQuery => 8253u16, "HY000", "Query execution was interrupted, identified as runaway query";
    ResourceGroupNotExists { name: String } => 3651u16, "HY000", "Resource Group '{name}' does not exist.";
    UserReferencedAsDefiner { user: String, object: &'static str } => 4005u16, "HY000", "User {user} is referenced as a definer account in {object}.";

    EngineDoesNotSupport { what: &'static str } => 1178u16, "42000", "The storage engine for the table doesn't support {what}";
    SrsNotFoundWarning { srid: u32 } => 3519u16, "01000", "There's no spatial reference system with SRID {srid}.";
    WrongSridForColumn { column: String, found: u32, expected: u32 } => 3643u16, "HY000", "The SRID of the geometry does not match the SRID of the column '{column}'. The SRID of the geometry is {found}, but the SRID of the column is {expected}. Consider changing the SRID of the geometry or the SRID property of the column.";
    BadNullNotIgnored { column: String } => 3673u16, "23000", "Column '{column}' cannot be null";
    SrsAttributeMissing { attribute: &'static str } => 3708u16, "SR006", "Missing mandatory attribute {attribute}.";
    SrsAttributeRepeated { attribute: &'static str } => 3709u16, "SR006", "Multiple definitions of attribute {attribute}.";
    SrsNameInvalid => 3710u16, "SR006", "The spatial reference system name can't be an empty string or start or end with whitespace.";
    SrsOrganizationInvalid => 3711u16, "SR006", "The organization name can't be an empty string or start or end with whitespace.";
    SrsExists { srid: u32 } => 3712u16, "SR004", "There is already a spatial reference system with SRID {srid}.";
    SrsExistsWarning { srid: u32 } => 3713u16, "01S00", "There is already a spatial reference system with SRID {srid}.";
    SridZeroNotModifiable => 3714u16, "SR000", "SRID 0 is not modifiable.";
    ReservedSrid { first: u32, last: u32 } => 3715u16, "01S01", "The SRID range [{first}, {last}] has been reserved for system use. SRSs in this range may be added, modified or removed without warning during upgrade.";
    SrsInUse { srid: u32 } => 3716u16, "SR005", "Can't modify SRID {srid}. There is at least one column depending on it.";
    SrsAttributeCharacter { attribute: &'static str } => 3717u16, "SR006", "Invalid character in attribute {attribute}.";
    SrsAttributeTooLong { attribute: &'static str, chars_max: usize } => 3718u16, "SR006", "Attribute {attribute} is too long. The maximum length is {chars_max} characters.";
    SrsAccessDenied { command: &'static str } => 6427u16, "HY000", "You need the SUPER or CREATE_SPATIAL_REFERENCE_SYSTEM privilege for command '{command}'";

    [is_evaluation = true]
    // Values and conversions.
    OutOfRangeColumn { column: String, row: u64 } => 1264u16, "22003", "Out of range value for column '{column}' at row {row}";
    BadNull { column: String } => 1048u16, "23000", "Column '{column}' cannot be null";
    DataTruncated { column: String, row: u64 } => 1265u16, "01000", "Data truncated for column '{column}' at row {row}";
    DataTooLong { column: String, row: u64 } => 1406u16, "22001", "Data too long for column '{column}' at row {row}";
    IncorrectTemporalColumn { kind: &'static str, value: String, column: String, row: u64 } => 1292u16, "22007", "Incorrect {kind} value: '{value}' for column '{column}' at row {row}";
    IncorrectColumn { kind: &'static str, value: String, column: String, row: u64 } => 1366u16, "HY000", "Incorrect {kind} value: '{value}' for column '{column}' at row {row}";
    TruncatedWrongValue { kind: &'static str, value: String } => 1292u16, "22007", "Truncated incorrect {kind} value: '{value}'";
    TruncatedText { kind: &'static str, length: u32, value: String } => 1292u16, "22007", "Truncated incorrect {kind}({length}) value: '{value}'";
    IncorrectTemporal { kind: &'static str, value: String } => 1292u16, "22007", "Incorrect {kind} value: '{value}'";
    IllegalValueForType { kind: &'static str, value: String } => 1367u16, "22007", "Illegal {kind} '{value}' value found during parsing";
    IncorrectValue { kind: String, value: String } => 1525u16, "HY000", "Incorrect {kind} value: '{value}'";
    WrongValueForFunction { kind: &'static str, value: String, function: String } => 1411u16, "HY000", "Incorrect {kind} value: '{value}' for function {function}";
    /// `kind` is a type, such as BIGINT, and `expression` is SQL text.
    ValueOutOfRange { kind: &'static str, expression: String } => 1690u16, "22003", "{kind} value is out of range in '{expression}'";
    DivisionByZero => 1365u16, "22012", "Division by 0";

    // Functions and operators.
    InvalidLogarithm => 3020u16, "2201E", "Invalid argument for logarithm";
    DatetimeOverflow { function: &'static str } => 1441u16, "22008", "Datetime function: {function} field overflow";
    WrongParamCount { function: String } => 1582u16, "42000", "Incorrect parameter count in the call to native function '{function}'";
    WrongParametersToNative { function: String } => 1583u16, "42000", "Incorrect parameters in the call to native function '{function}'";
    CharacterSetMismatch { a: &'static str, b: &'static str, function: String } => 3995u16, "HY000", "Character set '{a}' cannot be used in conjunction with '{b}' in call to {function}.";
    WrongArguments { to: String } => 1210u16, "HY000", "Incorrect arguments to {to}";
    IllegalFrame { window: String } => 3586u16, "HY000", "Window '{window}': frame start or end is negative, NULL or of non-integral type";
    WrongLockName { name: String } => 3057u16, "42000", "Incorrect user-level lock name '{name}'. The name is empty, NULL, or can not be expressed in the current character-set.";
    TooLongLockName { name: String } => 4163u16, "42000", "User-level lock name '{name}' should not exceed 64 characters.";
    /// `GET_LOCK()` would have deadlocked. Release the named locks of the session before the retry.
    LockDeadlock => 3058u16, "HY000", "Deadlock found when trying to get user-level lock; try rolling back transaction/releasing locks and restarting lock acquisition.", retry = Statement;
    /// `kind` is FUNCTION, PROCEDURE or SAVEPOINT.
    DoesNotExist { kind: &'static str, name: String } => 1305u16, "42000", "{kind} {name} does not exist";

    // Character sets, collations and time zones.
    IllegalMix2 { collations: String, operation: String } => 1267u16, "HY000", "Illegal mix of collations {collations} for operation '{operation}'";
    IllegalMix3 { collations: String, operation: String } => 1270u16, "HY000", "Illegal mix of collations {collations} for operation '{operation}'";
    IllegalMix { operation: String } => 1271u16, "HY000", "Illegal mix of collations for operation '{operation}'";
    UnequalBinaryOperands => 3513u16, "HY000", "Binary operands of bitwise operators must be of equal length";
    UnknownCollation { collation: String } => 1273u16, "HY000", "Unknown collation: '{collation}'";
    UnknownCharset { charset: String } => 1115u16, "42000", "Unknown character set: '{charset}'";
    CollationCharsetMismatch { collation: String, charset: String } => 1253u16, "42000", "COLLATION '{collation}' is not valid for CHARACTER SET '{charset}'";
    ConflictingCharsets { first: &'static str, second: &'static str } => 1302u16, "HY000", "Conflicting declarations: 'CHARACTER SET {first}' and 'CHARACTER SET {second}'";
    InvalidCharacterString { charset: String, text: String } => 1300u16, "HY000", "Invalid {charset} character string: '{text}'";
    CannotConvertString { value: String, from: &'static str, to: &'static str } => 3854u16, "HY000", "Cannot convert string '{value}' from {from} to {to}";
    ResultTooLarge { function: &'static str, limit: u64 } => 1301u16, "HY000", "Result of {function}() was larger than max_allowed_packet ({limit}) - truncated";
    CutByGroupConcat { row: u64 } => 1260u16, "HY000", "Row {row} was cut by GROUP_CONCAT()";
    InvalidTimestamp { column: String, row: u64 } => 1299u16, "HY000", "Invalid TIMESTAMP value in column '{column}' at row {row}";
    UnknownTimeZone { zone: String } => 1298u16, "HY000", "Unknown or incorrect time zone: '{zone}'";
    TooBigPrecision { precision: u64, column: String, max: u64 } => 1426u16, "42000", "Too-big precision {precision} specified for '{column}'. Maximum is {max}.";

    // Regular expressions.
    RegexpIllegalArgument => 3685u16, "HY000", "Illegal argument to a regular expression.";
    RegexpSyntax { position: usize } => 3688u16, "HY000", "Syntax error in regular expression on line 1, character {position}.";
    RegexpBadEscape => 3689u16, "HY000", "Unrecognized escape sequence in regular expression.";
    RegexpNotImplemented => 3690u16, "HY000", "The regular expression contains a feature that is not implemented in this library version.";
    RegexpMismatchedParenthesis => 3691u16, "HY000", "Mismatched parenthesis in regular expression.";
    RegexpBadInterval => 3692u16, "HY000", "Incorrect description of a {{min,max}} interval.";
    RegexpMaxBelowMin => 3693u16, "HY000", "The maximum is less than the minumum in a {{min,max}} interval.";
    RegexpBadBackReference => 3694u16, "HY000", "Invalid back-reference in regular expression.";
    RegexpUnboundedLookBehind => 3695u16, "HY000", "The look-behind assertion exceeds the limit in regular expression.";
    RegexpUnclosedBracket => 3696u16, "HY000", "The regular expression contains an unclosed bracket expression.";
    RegexpBadRange => 3697u16, "HY000", "The regular expression contains an [x-y] character range where x comes after y.";
    RegexpStackOverflow => 3698u16, "HY000", "Overflow in the regular expression backtrack stack.";
    RegexpTimeout => 3699u16, "HY000", "Timeout exceeded in regular expression match.";
    RegexpTooBig => 3700u16, "HY000", "The regular expression pattern exceeds limits on size or complexity.";
    RegexpResultTooLarge => 3684u16, "HY000", "The result string is larger than the result buffer.";
    RegexpIndexOutOfBounds => 3686u16, "HY000", "Index out of bounds in regular expression search.";
    RegexpInvalidGroupName => 3887u16, "HY000", "A capture group has an invalid name.";

    // JSON.
    InvalidJson { argument: usize, function: &'static str, message: String, position: usize } => 3141u16, "22032", "Invalid JSON text in argument {argument} to function {function}: \"{message}\" at position {position}.";
    InvalidJsonCast { kind: &'static str, column: String } => 3156u16, "22018", "Invalid JSON value for CAST to {kind} from column {column} at row 1";
    MissingJsonValue { column: String } => 3665u16, "22035", "Missing value for JSON_TABLE column '{column}'";
    NoJsonScalar { column: String } => 3666u16, "2203F", "Can't store an array or an object in the scalar JSON_TABLE column '{column}'";
    OutOfRangeOfTable { column: String } => 3669u16, "22003", "Value is out of range for JSON_TABLE's column '{column}'";
    BinaryJsonString => 3144u16, "22032", "Cannot create a JSON value from a string with CHARACTER SET 'binary'.";
    InvalidJsonInColumn { reason: &'static str, position: usize, column: String } => 3140u16, "22032", "Invalid JSON text: \"{reason}\" at position {position} in value for column '{column}'.";
    JsonSchemaViolated { reason: String } => 3934u16, "HY000", "{reason}.";
    InvalidJsonType { argument: usize, function: &'static str } => 3146u16, "22032", "Invalid data type for JSON data in argument {argument} to function {function}; a JSON string or JSON type is required.";
    JsonObjectRequired { function: &'static str } => 3853u16, "22032", "Invalid JSON type in argument 1 to function {function}; an object is required.";
    JsonStringRequired { function: &'static str } => 3064u16, "42000", "Incorrect type for argument 1 in function {function}.";
    NullJsonMemberName => 3158u16, "22032", "JSON documents may not contain NULL member names.";
    JsonTooDeep => 3157u16, "22032", "The JSON document exceeds the maximum depth.";
    InvalidJsonPath { position: usize } => 3143u16, "42000", "Invalid JSON path expression. The error is around character position {position}.";
    JsonPathWildcard => 3149u16, "42000", "In this situation, path expressions may not contain the * and ** tokens or an array range.";
    JsonPathIsRoot => 3153u16, "42000", "The path expression '$' is not allowed in this context.";
    JsonPathNotArrayCell => 3165u16, "42000", "A path expression is not a path to a cell in an array.";
    JsonOneOrAll { function: String } => 3154u16, "42000", "The oneOrAll argument to {function} may take these values: 'one' or 'all'.";
    JsonValueMissing => 3966u16, "22035", "No value was found by 'json_value' on the specified path.";
    JsonValueAmbiguous => 3967u16, "22034", "More than one value was found by 'json_value' on the specified path.";

    // Full-text search.
    FullTextSyntax { detail: String } => 1064u16, "42000", "syntax error, unexpected {detail}";
    FullTextTooDeep => 209u16, "HY000", "Too many nested sub-expressions in a full-text search";
    FullTextPhraseTooLong => 191u16, "HY000", "Too many words in a FTS phrase or proximity search";

    // Spatial values and functions.
    DifferentSrids { function: String, a: u32, b: u32 } => 3033u16, "HY000", "Binary geometry function {function} given two geometries of different srids: {a} and {b}, which should have been identical.";
    GisUnknownError { function: String } => 3035u16, "HY000", "Unknown GIS error occurred in function {function}.";
    GisInvalidData { function: String } => 3037u16, "22023", "Invalid GIS data provided to function {function}.";
    GisWrongEndianness => 3055u16, "HY000", "Geometry byte string must be little endian.";
    GeoJsonMissingMember { function: String, member: &'static str } => 3070u16, "HY000", "Invalid GeoJSON data provided to function {function}: Missing required member '{member}'";
    GeoJsonWrongType { function: String, member: &'static str, expected: &'static str } => 3071u16, "HY000", "Invalid GeoJSON data provided to function {function}: Member '{member}' must be of type '{expected}'";
    GeoJsonInvalid { function: String } => 3072u16, "HY000", "Invalid GeoJSON data provided to function {function}";
    GeoJsonCrsNotTopLevel { function: String } => 3672u16, "HY000", "Invalid GeoJSON data provided to function {function}: Member 'crs' must be specified in the top level object.";
    DimensionUnsupported { function: String, found: usize } => 3073u16, "HY000", "Unsupported number of coordinate dimensions in function {function}: Found {found}, expected 2";
    UnexpectedGeometryType { function: String, expected: &'static str, found: String } => 3516u16, "22S01", "{expected} value is a geometry of unexpected type {found} in {function}.";
    SrsParse { srid: u32 } => 3517u16, "SR002", "Can't parse the spatial reference system definition of SRID {srid}.";
    SrsParameterMissing { srid: u32, name: &'static str, epsg: u32 } => 3518u16, "SR003", "The spatial reference system definition for SRID {srid} does not specify the mandatory {name} (EPSG {epsg}) projection parameter.";
    InvalidOptionKey { function: String, key: String } => 3558u16, "22023", "Invalid option key '{key}' in function {function}.";
    InvalidOptionValue { function: String, key: String, value: String } => 3559u16, "22023", "Invalid value '{value}' for option '{key}' in function '{function}'.";
    InvalidOptionPair { function: String, pair: String } => 3560u16, "22023", "The string '{pair}' is not a valid key = value pair in function {function}.";
    InvalidOptionStart { function: String, sign: char } => 3561u16, "22023", "The options argument in function {function} starts with the invalid character '{sign}'.";
    InvalidOptionEnd { function: String, sign: char } => 3562u16, "22023", "The options argument in function {function} ends with the invalid character '{sign}'.";
    InvalidOptionCharacters { function: String, signs: String } => 3563u16, "22023", "The options argument in function {function} contains the invalid character sequence '{signs}'.";
    /// The misspelling is MySQL's.
    DuplicateOptionKey { function: String, key: String } => 3564u16, "22023", "Duplicate option key '{key}' in funtion '{function}'.";
    LongitudeOutOfRange { function: String, value: f64, max: f64 } => 3616u16, "22S02", "Longitude {value:.6} is out of range in function {function}. It must be within (-{max:.6}, {max:.6}].";
    LatitudeOutOfRange { function: String, value: f64, max: f64 } => 3617u16, "22S03", "Latitude {value:.6} is out of range in function {function}. It must be within [-{max:.6}, {max:.6}].";
    GeometryLongitudeOutOfRange { function: String, value: f64, max: f64 } => 3731u16, "22S02", "A parameter of function {function} contains a geometry with longitude {value:.6}, which is out of range. It must be within (-{max:.6}, {max:.6}].";
    GeometryLatitudeOutOfRange { function: String, value: f64, max: f64 } => 3732u16, "22S03", "A parameter of function {function} contains a geometry with latitude {value:.6}, which is out of range. It must be within [-{max:.6}, {max:.6}].";
    NotImplementedForGeographic { function: String, types: String } => 3618u16, "22S00", "{function}({types}) has not been implemented for geographic spatial reference systems.";
    NotImplementedForCartesian { function: String, types: String } => 3704u16, "22S00", "{function}({types}) has not been implemented for Cartesian spatial reference systems.";
    NotImplementedForProjected { function: String, types: String } => 3705u16, "22S00", "{function}({types}) has not been implemented for projected spatial reference systems.";
    NonPositiveRadius { function: String } => 3706u16, "22003", "Invalid radius provided to function {function}: Radius must be greater than zero.";
    SrsNotGeographic { function: String, srid: u32 } => 3726u16, "22S00", "Function {function} is only defined for geographic spatial reference systems, but one of its arguments is in SRID {srid}, which is not geographic.";
    SrsInvalidAxes { srid: u32, first: &'static str, second: &'static str } => 3736u16, "SR002", "The spatial reference system definition for SRID {srid} specifies invalid geographic axes '{first}' and '{second}'. One axis must be NORTH or SOUTH and the other must be EAST or WEST.";
    SrsInvalidSemiMajorAxis => 3737u16, "SR002", "The length of the semi-major axis must be a positive number.";
    SrsInvalidInverseFlattening => 3738u16, "SR002", "The inverse flattening must be larger than 1.0, or 0.0 if the ellipsoid is a sphere.";
    SrsInvalidAngularUnit => 3739u16, "SR002", "The angular unit conversion factor must be a positive number.";
    SrsInvalidPrimeMeridian => 3740u16, "SR002", "The prime meridian must be within (-180, 180] degrees, specified in the SRS angular unit.";
    TransformSourceNotSupported { srid: u32 } => 3741u16, "22S00", "Transformation from SRID {srid} is not supported.";
    TransformTargetNotSupported { srid: u32 } => 3742u16, "22S00", "Transformation to SRID {srid} is not supported.";
    TransformSourceMissingToWgs84 { srid: u32 } => 3743u16, "22S00", "Transformation from SRID {srid} is not supported. The spatial reference system has no TOWGS84 clause.";
    TransformTargetMissingToWgs84 { srid: u32 } => 3744u16, "22S00", "Transformation to SRID {srid} is not supported. The spatial reference system has no TOWGS84 clause.";
    UnknownLengthUnit { function: String, unit: String } => 3882u16, "SU001", "The geometry passed to function {function} is in SRID 0, which doesn't specify a length unit. Can't convert to '{unit}'.";
    UnitNotFound { unit: String } => 3902u16, "SU001", "There's no unit of measure named '{unit}'.";
    InvalidCastRingDirection { from: String, to: String } => 4033u16, "22S04", "Invalid cast from {from} to {to}. A polygon ring is in the wrong direction.";
    SrsInvalidLatitudeOfOrigin => 4105u16, "SR002", "Latitude of origin must be within [-90, 90] degrees, specified in the SRS angular unit.";
    SrsInvalidLongitudeOfOrigin => 4106u16, "SR002", "Longitude of origin must be within (-180, 180] degrees, specified in the SRS angular unit.";
    SrsUnusedParameter { srid: u32, name: String } => 4107u16, "SR002", "The spatial reference system definition for SRID {srid} contains unused projection parameter \"{name}\".";
    SrsInvalidHeight => 4124u16, "SR002", "Height parameter must be non negative.";
    SrsInvalidScaling => 4125u16, "SR002", "Scaling parameter must be non negative.";
    SrsInvalidZoneWidth => 4126u16, "SR002", "Zone width parameter must be an integer between 1-60.";
    SrsInvalidPolarLatitude => 4127u16, "SR002", "Latitude of origin must be +-90 degrees, specified in the SRS angular unit, in Polar Stereographic (variant A) projection method (EPSG:9810).";
    SrsNotFound { srid: u32 } => 3548u16, "SR001", "There's no spatial reference system with SRID {srid}.";
    CantCreateGeometryObject => 1416u16, "22003", "Cannot get geometry object from data you send to the GEOMETRY field";
    IncorrectArgumentType { argument: String, function: String } => 3064u16, "HY000", "Incorrect type for argument {argument} in function {function}.";
    BitwiseAggregateTooLong => 3514u16, "HY000", "Aggregate bitwise functions cannot accept arguments longer than 511 bytes; consider using the SUBSTRING() function";
    SpatialException { function: &'static str } => 3036u16, "HY000", "Unknown exception caught in GIS function {function}.";
    SphereDistanceOverflow => 3049u16, "HY000", "Overflow error: INFINITY in function st_distance_sphere.";
    TooManyPointsPerCircle { limit: u64 } => 3134u16, "HY000", "Parameter points_per_circle exceeds the maximum number of points in a geometry ({limit}) in function st_buffer_strategy.";
    UnknownAxisOrder { srid: u32 } => 3565u16, "HY000", "There's no spatial reference system with SRID {srid}. The axis order is unknown.";
    GeohashSrid => 3682u16, "22S00", "Function st_geohash is only defined for SRID 0 and SRID 4326.";
    AggregatedSridsDiffer { function: &'static str, first: u32, other: u32 } => 4034u16, "22S05", "Arguments to function {function} contains geometries with different SRIDs: {first} and {other}. All geometries must have the same SRID.";
    InvalidGeometryCast { from: String, to: String } => 4032u16, "22S01", "Invalid cast from {from} to {to}.";

    // Vectors.
    NotConvertibleToVector { kind: &'static str, size: usize } => 6136u16, "HY000", "Value of type '{kind}, size: {size}' cannot be converted to 'vector' type.";
    InvalidVector { input: String } => 6138u16, "HY000", "Data cannot be converted to a valid vector: '{input:.512}'";
    VectorIndexNotFound => 4206u16, "HY000", "Cannot determine distance type for VEC_DISTANCE, index is not found";

    // Encryption and compression.
    InvalidEncryptionOption => 3184u16, "HY000", "Invalid encryption option.";
    MasterKeyNotFound => 3185u16, "HY000", "Can't find master key from keyring, please check in the server log if a keyring is loaded and initialized successfully.";
    /// Not every process uses [encryption at rest](../operating/encryption.md), or a rotation of the master
    /// key did not reach them all. As a warning, it means that a backup of encrypted data is not encrypted.
    EncryptionIncomplete { reason: String } => 9160u16, "HY000", "Encryption at rest: {reason}";
    InvalidKdfName => 3235u16, "HY000", "KDF method name is not valid. Please use hkdf or pbkdf2_hmac method name";
    InvalidKdfIterations => 3236u16, "HY000", "For KDF method pbkdf2_hmac iterations value less than 1000 or more than 65535 is not allowed due to security reasons. Please provide iterations >= 1000 and iterations < 65535";
    InvalidKdfOptionSize => 3238u16, "HY000", "KDF option size is invalid, please provide valid size < 256 bytes and not NULL";
    AesKeyTooLong { length: usize } => 3237u16, "HY000", "AES key size should be {length} bytes length or secure KDF methods hkdf or pbkdf2_hmac should be used, please provide exact AES key size or use KDF methods for better security.";
    InitVectorIgnored => 1618u16, "HY000", "<IV> option ignored";
    InitVectorTooShort { function: &'static str, bytes_min: usize } => 1882u16, "HY000", "The initialization vector supplied to {function} is too short. Must be at least {bytes_min} bytes long";
    RandomBytesLength => 1690u16, "HY000", "length value is out of range in 'random_bytes'";
    UncompressedTooLarge { limit: u64 } => 1256u16, "HY000", "Uncompressed data size too large; the maximum size is {limit} (probably, length of uncompressed data was corrupted)";
    CorruptCompressedData => 1259u16, "HY000", "ZLIB: Input data corrupted";

    // Other evaluation errors.
    UnknownLocale { locale: String } => 1649u16, "HY000", "Unknown locale: '{locale}'";
    NativeFunctionRejected { name: String } => 3566u16, "HY000", "Access to native function '{name}' is rejected.";
    DayNumberOutOfRange { number: i64 } => 6527u16, "HY000", "DATE value is out of range in 'from_days({number})'";
    MalformedGtidSet { detail: String } => 1772u16, "HY000", "Malformed GTID set specification '{detail}'.";
    /// As in MySQL, the XPath argument of `ExtractValue()` and `UpdateXML()` must be a constant.
    XPathNotConstant => 1105u16, "HY000", "Only constant XPATH queries are supported";
    /// As in MySQL, an XPath expression is malformed or not supported.
    InvalidXPath { message: String } => 1105u16, "HY000", "{message}";
    DeprecatedDelimiter { sign: char, position: usize, value: String, row: u64, standard: char } => 4095u16, "HY000", "Delimiter '{sign}' in position {position} in datetime value '{value}' at row {row} is deprecated. Prefer the standard '{standard}'.";
    SuperfluousDelimiter { sign: char, position: usize, value: String, row: u64 } => 4096u16, "HY000", "Delimiter '{sign}' in position {position} in datetime value '{value}' at row {row} is superfluous and is deprecated. Please remove.";
    /// A construct that the parser accepts but Rutile does not support, named by `feature`.
    NotSupported { feature: String } => 1235u16, "42000", "This version of MySQL doesn't yet support '{feature}'";
    SubqueryNotOneRow => 1242u16, "21000", "Subquery returns more than 1 row";
    RecursionTooDeep { steps: u64 } => 3636u16, "HY000", "Recursive query aborted after {steps} iterations. Try increasing @@cte_max_recursion_depth to a larger value.";
    /// Stored or received bytes cannot be decoded. Run `rutile doctor --verify`.
    Corrupt { what: String } => 1105u16, "HY000", "Corrupt encoded value: {what}";
    /// A bug, or a failure that has no error of its own. The message describes it.
    Internal { message: String } => 1105u16, "HY000", "{message}";
}

impl std::error::Error for Error {}

impl Error {
    /// Returns the error for an unsupported feature (1235).
    pub fn not_supported(feature: impl Into<String>) -> Error {
        Error::NotSupported { feature: feature.into() }
    }

    /// Returns an internal error (1105). The message is sent to the client and logged.
    pub fn internal(message: impl Into<String>) -> Error {
        Error::Internal { message: message.into() }
    }

    /// Converts the failure of a spill file: error 1114 if there is no more room, otherwise an internal
    /// error.
    pub fn spill(error: std::io::Error) -> Error {
        if rutile_base::spill::is_full(&error) {
            Error::RecordFileFull { table: "temporary files; see spill-limit".into() }
        } else {
            Error::internal(format!("spill file: {error}"))
        }
    }

    /// Returns error 1054, `Unknown column 'column' in 'clause'`.
    pub fn bad_field(column: impl Into<String>, clause: impl Into<String>) -> Error {
        Error::BadField { column: column.into(), clause: clause.into() }
    }
}

impl From<rutile_base::Error> for Error {
    fn from(error: rutile_base::Error) -> Self {
        match error {
            rutile_base::Error::MemoryQuotaExceeded => Error::MemoryQuotaExceeded,
            rutile_base::Error::Interrupted => Error::QueryInterrupted,
            rutile_base::Error::TooDeep => Error::TooDeep,
        }
    }
}

impl From<arrow_schema::ArrowError> for Error {
    fn from(error: arrow_schema::ArrowError) -> Self {
        Error::internal(format!("Arrow error: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_has_code_sqlstate_and_message() {
        let error = Error::DupEntry { entry: "1".into(), key: "t.PRIMARY".into() };
        assert_eq!((error.code(), error.sql_state()), (1062, "23000"));
        assert_eq!(error.to_string(), "Duplicate entry '1' for key 't.PRIMARY'");
        let relayed = Error::Relayed { code: 1690, state: "22003".into(), message: "100% {odd}".into() };
        assert_eq!((relayed.code(), relayed.sql_state()), (1690, "22003"));
        assert_eq!(relayed.to_string(), "100% {odd}");
        assert!(relayed.is_evaluation() && !error.is_evaluation());
    }

    #[test]
    fn sqlstate_is_found_by_number() {
        assert_eq!([1064, 1690, 3141, 2].map(Error::sql_state_of), ["42000", "22003", "22032", "HY000"]);
    }

    #[test]
    fn error_is_small() {
        assert!(size_of::<Error>() <= 80, "{} bytes", size_of::<Error>());
    }
}
