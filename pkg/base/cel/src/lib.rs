//! The Common Expression Language, with the environment of Kubernetes 1.36.
//!
//! ```
//! use svcnet_cel::{Budget, Env, Type, Value};
//!
//! let spec = Type::object("Spec", [("replicas".to_owned(), Type::Int)]);
//! let program = Env::kubernetes().variable("self", spec.clone()).compile("self.replicas <= 5")?;
//!
//! let object = serde_json::json!({"replicas": 3});
//! let variables = [("self", Value::typed(&object, &spec)?)];
//! let result = program.eval(&variables, &mut Budget::new(Budget::PER_REQUEST))?;
//! assert_eq!(result.as_bool(), Some(true));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Why not a library
//!
//! An API server evaluates its clients' expressions. It must reject those that are ill-typed or too expensive
//! when they are stored, and interrupt them at run time. The crate `cel` (0.15), on which `kube-cel` builds,
//! has no type checker, no cost estimate and no evaluation budget, and it links an ANTLR runtime.
//!
//! # Design
//!
//! `syntax` parses an expression and expands its macros. `check` resolves names and overloads against the
//! table in `functions`. `estimate` computes the worst-case cost, and `eval` walks the tree and calls
//! `library`.
//!
//! Cost has the units of Kubernetes, so that the same expressions fit the same limits. Those units undercount
//! some operations, such as comparing nested lists. A second measure, work, therefore counts what is really
//! visited and allocated (see `budget`). The nesting of expressions, types and values is limited, so that a
//! 2 MB stack suffices.

mod authorizer;
mod budget;
mod check;
mod error;
mod escape;
mod estimate;
mod eval;
mod functions;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod library;
mod program;
mod scalar;
mod syntax;
mod types;
mod value;

pub use authorizer::{AccessRequest, Authorizer, Decision};
pub use budget::Budget;
pub use error::{CompileError, EvalError};
pub use escape::{escape, unescape};
pub use eval::Activation;
pub use program::{Env, Program};
pub use scalar::{is_base64, is_date, is_uuid};
pub use svcnet_regex::Pattern;
pub use types::{ListKind, ObjectType, Opaque, Type};
pub use value::{Fields, List, Map, Text, Value};
