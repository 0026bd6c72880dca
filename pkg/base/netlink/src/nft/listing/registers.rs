//! The registers through which the expressions of a rule pass values. Adjacent registers are a
//! concatenation.

use std::collections::BTreeMap;

use super::{Expr, concat};
use crate::attr::Reader;

#[derive(Debug, Clone)]
pub(super) struct RegisterContent {
    pub(super) expr: Expr,
    pub(super) mask: Option<Vec<u8>>,
    /// The bytes of a constant. Only the statement that uses it knows its type.
    constant: Option<Vec<u8>>,
}

/// The contents of the registers, by the number of the first four-byte register.
#[derive(Debug, Default)]
pub(super) struct Registers(BTreeMap<u32, RegisterContent>);

impl Registers {
    pub(super) fn put(&mut self, register: u32, expr: Expr) {
        self.insert(register, expr, None);
    }

    /// `expr` is printed where the constant's type is unknown.
    pub(super) fn put_constant(&mut self, register: u32, expr: Expr, bytes: &[u8]) {
        self.insert(register, expr, Some(bytes.to_vec()));
    }

    fn insert(&mut self, register: u32, expr: Expr, constant: Option<Vec<u8>>) {
        let content = RegisterContent {
            expr,
            mask: None,
            constant,
        };
        self.0.insert(register, content);
    }

    pub(super) fn get(&self, register: u32) -> Option<&RegisterContent> {
        self.0.get(&register)
    }

    pub(super) fn get_mut(&mut self, register: u32) -> Option<&mut RegisterContent> {
        self.0.get_mut(&register)
    }

    /// The expression in the register that an attribute refers to.
    pub(super) fn operand(&self, body: &Reader<'_>, kind: u16) -> Option<Expr> {
        Some(self.get(register(body, kind)?)?.expr.clone())
    }

    /// Like [`Self::operand`], but a constant is converted by `decode`.
    pub(super) fn typed_operand(
        &self,
        body: &Reader<'_>,
        kind: u16,
        decode: impl FnOnce(&[u8]) -> Expr,
    ) -> Option<Expr> {
        let content = self.get(register(body, kind)?)?;
        let constant = content.constant.as_deref();
        Some(constant.map_or_else(|| content.expr.clone(), decode))
    }

    /// The concatenation from one register up to another.
    pub(super) fn concat(&self, from: u32, to: Option<u32>) -> Expr {
        let registers = self.0.range(from..to.unwrap_or(u32::MAX).max(from));
        concat(registers.map(|(_, loaded)| loaded.expr.clone()).collect())
    }

    /// Sets a register, and clears all later ones.
    pub(super) fn replace(&mut self, register: u32, expr: Expr) {
        self.0.split_off(&register);
        self.put(register, expr);
    }
}

/// The kernel reports a register by its legacy number if it has one. Legacy registers have four words each,
/// and start at 1.
pub(super) fn register(body: &Reader<'_>, kind: u16) -> Option<u32> {
    Some(match body.be32(kind)? {
        number @ 1..=4 => (number - 1) * 4,
        number => number.saturating_sub(8),
    })
}
