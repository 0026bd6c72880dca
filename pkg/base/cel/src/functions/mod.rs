//! The declarations of functions. Signatures are text that is parsed when a call is checked, so that they
//! take no memory and little code.

mod declaration;
mod table;

use std::sync::Arc;

pub(crate) use declaration::{Declaration, Function, Library};

use crate::types::{Opaque, Type};

const ORDERED_TYPES: [Type; 8] = [
    Type::Int,
    Type::Uint,
    Type::Double,
    Type::Bool,
    Type::Duration,
    Type::Timestamp,
    Type::String,
    Type::Bytes,
];

/// The number of type variables that a signature can have.
pub(crate) const VARIABLES: u32 = 2;

pub(crate) struct Signature {
    pub(crate) parameters: Vec<Type>,
    pub(crate) result: Type,
}

/// The shapes of a signature's first and last parameter, which determine the cost of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Overload {
    pub(crate) first: Shape,
    pub(crate) last: Shape,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    String,
    Bytes,
    List,
    Map,
    Other,
}

pub(crate) fn find(name: &str) -> Option<&'static Declaration> {
    table::DECLARATIONS
        .iter()
        .find(|declaration| declaration.name == name)
}

impl Declaration {
    /// The type variables of the n-th signature are numbered from `first_variable + n * VARIABLES`.
    pub(crate) fn signatures(&self, is_member: bool, first_variable: u32) -> Vec<Signature> {
        let mut signatures = Vec::new();
        for text in self.signatures.split(' ') {
            if text.starts_with('.') != is_member {
                continue;
            }

            let repetitions = if text.contains('C') {
                ORDERED_TYPES.len()
            } else {
                1
            };
            for ordered in ORDERED_TYPES.into_iter().take(repetitions) {
                let variable = first_variable + signatures.len() as u32 * VARIABLES;
                let mut reader = SignatureReader {
                    rest: text,
                    ordered,
                    variable,
                };

                let mut parameters = Vec::new();
                while !reader.rest.trim_start_matches(')').starts_with('>') {
                    parameters.push(reader.read());
                }

                signatures.push(Signature {
                    parameters,
                    result: reader.read(),
                });
            }
        }

        signatures
    }
}

impl Signature {
    pub(crate) fn overload(&self) -> Overload {
        Overload {
            first: Shape::of(self.parameters.first()),
            last: Shape::of(self.parameters.last()),
        }
    }
}

impl Shape {
    fn of(parameter: Option<&Type>) -> Self {
        match parameter {
            Some(Type::String) => Self::String,
            Some(Type::Bytes) => Self::Bytes,
            Some(Type::List(..)) => Self::List,
            Some(Type::Map(..)) => Self::Map,
            _ => Self::Other,
        }
    }
}

struct SignatureReader {
    rest: &'static str,
    ordered: Type,
    variable: u32,
}

impl SignatureReader {
    fn read(&mut self) -> Type {
        let rest = self.rest.trim_start_matches(['.', ',', '(', ')', '>']);
        let length = rest
            .find(|c: char| !c.is_ascii_alphabetic())
            .unwrap_or(rest.len())
            .max(1);
        let (word, rest) = rest.split_at(length);
        self.rest = rest;

        match word {
            "?" => Type::optional(self.read()),
            "list" => Type::list(self.read()),
            "map" => Type::map(self.read(), self.read()),
            "type" => Type::Type(Arc::new(self.read())),
            "A" => Type::Param(self.variable),
            "B" => Type::Param(self.variable + 1),
            "C" => self.ordered.clone(),
            "dyn" => Type::Dyn,
            "bool" => Type::Bool,
            "int" => Type::Int,
            "uint" => Type::Uint,
            "double" => Type::Double,
            "string" => Type::String,
            "bytes" => Type::Bytes,
            "duration" => Type::Duration,
            "timestamp" => Type::Timestamp,
            "url" => Type::Opaque(Opaque::Url),
            "quantity" => Type::Opaque(Opaque::Quantity),
            "ip" => Type::Opaque(Opaque::Ip),
            "cidr" => Type::Opaque(Opaque::Cidr),
            "semver" => Type::Opaque(Opaque::Semver),
            "format" => Type::Opaque(Opaque::Format),
            "authorizer" => Type::Opaque(Opaque::Authorizer),
            "path" => Type::Opaque(Opaque::PathCheck),
            "group" => Type::Opaque(Opaque::GroupCheck),
            "resource" => Type::Opaque(Opaque::ResourceCheck),
            "decision" => Type::Opaque(Opaque::Decision),
            _ => Type::Error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_known(ty: &Type) -> bool {
        *ty != Type::Error && ty.parameters().all(is_known)
    }

    #[test]
    fn every_signature_has_known_types() {
        for declaration in table::DECLARATIONS {
            let mut signatures = declaration.signatures(false, 0);
            signatures.extend(declaration.signatures(true, 0));
            assert!(!signatures.is_empty(), "{}", declaration.name);

            for signature in signatures {
                assert!(signature.parameters.iter().all(is_known), "{}", declaration.name);
                assert!(is_known(&signature.result), "{}", declaration.name);
            }
        }
    }
}
