//! nftables as plain data: tables, chains, sets, rules, and the operations of a transaction.
//!
//! Pure. `skep-net-plan` builds and compares these values, and `skep-net-kernel` encodes them for netlink and decodes
//! them.

#![forbid(unsafe_code)]

mod chain;
mod expr;
mod family;
mod foreign;
mod rule;
mod set;
mod table;

pub use chain::{BaseChain, Chain, ChainType, Chains, Hook};
pub use expr::{
    Base, Checksum, CmpOp, CtDirection, CtKey, Expr, FibAddress, Meta, NatKind, Numgen, Reg, Reject, Verdict, ct_state,
    ct_status,
};
pub use family::Family;
pub use foreign::{ForeignChain, ForeignSet, ForeignTable, Instruction};
pub use rule::{Rule, link_name};
pub use set::{Data, Element, Elements, Field, Set, Type, Value, concatenate};
pub use table::{NftOp, Table, TableId};
