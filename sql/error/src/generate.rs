//! The macro that generates [`Error`](crate::Error) and its methods from the table of errors.

macro_rules! errors {
    ($( [is_evaluation = $is_evaluation:literal] $( $(#[doc = $doc:literal])* $name:ident $( { $($field:ident : $ty:ty),* $(,)? } )? => $code:literal, $state:literal, $text:literal $(, retry = $retry:ident)?; )+ )+) => {
        /// An error of the SQL layer, as reported to the client.
        #[derive(PartialEq)]
        pub enum Error {
            $($( $(#[doc = $doc])* #[allow(missing_docs)] $name $( { $($field: $ty),* } )?, )+)+
            /// A condition raised by SIGNAL or RESIGNAL, with its other information items by name.
            Signal { code: u16, state: String, message: String, items: Vec<(&'static str, String)> },
            /// An error that was raised elsewhere, such as by a store's coprocessor or by another server.
            Relayed { code: u16, state: String, message: String },
        }

        impl Error {
            /// All entries, in the order of the table.
            pub const ENTRIES: &[Entry] = &[$($(
                Entry {
                    name: stringify!($name),
                    code: $code,
                    sql_state: $state,
                    template: $text,
                    description: concat!($($doc),*),
                    retry: [$(Some(Retry::$retry),)? None][0],
                },
            )+)+];

            /// MySQL's error number.
            pub fn code(&self) -> u16 {
                match self {
                    $($( Error::$name { .. } => $code, )+)+
                    Error::Signal { code, .. } | Error::Relayed { code, .. } => *code,
                }
            }

            /// The five-character SQLSTATE.
            pub fn sql_state(&self) -> &str {
                match self {
                    $($( Error::$name { .. } => $state, )+)+
                    Error::Signal { state, .. } | Error::Relayed { state, .. } => state.as_str(),
                }
            }

            /// Returns the SQLSTATE of the first entry with this number, or `HY000` if there is none.
            #[allow(unreachable_patterns)]
            pub fn sql_state_of(code: u16) -> &'static str {
                match code {
                    $($( $code => $state, )+)+
                    _ => "HY000",
                }
            }

            /// Returns the message of the first entry with this number, with names in braces for its values.
            #[allow(unreachable_patterns)]
            pub fn template_of(code: u16) -> Option<&'static str> {
                match code {
                    $($( $code => Some($text), )+)+
                    _ => None,
                }
            }

            /// Returns whether the error concerns the computation of a value, rather than a lock, a limit or
            /// the statement as a whole.
            pub fn is_evaluation(&self) -> bool {
                match self {
                    $($( Error::$name { .. } => $is_evaluation, )+)+
                    Error::Signal { .. } => false,
                    Error::Relayed { .. } => true,
                }
            }
        }

        // Derived methods are inline, so each crate would compile these long matches again.
        impl Clone for Error {
            fn clone(&self) -> Self {
                match self {
                    $($( Error::$name $( { $($field),* } )? => Error::$name $( { $($field: Clone::clone($field)),* } )?, )+)+
                    Error::Signal { code, state, message, items } => {
                        Error::Signal { code: *code, state: state.clone(), message: message.clone(), items: items.clone() }
                    }
                    Error::Relayed { code, state, message } => {
                        Error::Relayed { code: *code, state: state.clone(), message: message.clone() }
                    }
                }
            }
        }

        impl std::fmt::Debug for Error {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                write!(f, "ERROR {} ({}): {self}", self.code(), self.sql_state())
            }
        }

        impl std::fmt::Display for Error {
            #[allow(unused_variables)]
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                match self {
                    $($( Error::$name $( { $($field),* } )? => write!(f, $text), )+)+
                    Error::Signal { message, .. } | Error::Relayed { message, .. } => f.write_str(message),
                }
            }
        }
    };
}
