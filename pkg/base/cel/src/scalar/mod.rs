//! Parsing and printing the scalars of CEL and of Kubernetes' libraries, with the rules of their Go packages.

mod double;
mod error;
mod format;
mod quantity;
mod semver;
mod text;
mod time;
mod url;

pub(crate) use double::parse_double;
pub(crate) use error::ScalarError;
pub(crate) use format::Format;
pub use format::{is_base64, is_date, is_uuid};
pub(crate) use quantity::Quantity;
pub(crate) use semver::Semver;
pub(crate) use text::{
    Segment, check_clause, decode_base64, escape_letter, format_double, next_segment, quote,
};
pub(crate) use time::{SECOND, Timestamp, format_duration, parse_duration, parse_schema_duration};
pub(crate) use url::Url;
