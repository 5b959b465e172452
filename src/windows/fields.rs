//! The few values of the command's protocol that the provider needs. `src/model/wire.rs` has them all.

use strongroom_base::codec::{Fault, Field, Fields, Read, Reader, Writer};

/// An attribute's value.
#[derive(Clone)]
pub enum Value {
    Flag(bool),
    Number(u64),
    Bytes(Vec<u8>),
}

pub type Template = Vec<(u64, Value)>;

impl Field for Value {
    fn write(&self, to: &mut Writer) {
        to.fields(&[match self {
            Value::Flag(flag) => ("flag", flag),
            Value::Number(number) => ("number", number),
            Value::Bytes(bytes) => ("bytes", bytes),
        }]);
    }

    fn read(from: &mut Reader<'_>) -> Read<Value> {
        match from.only_field()? {
            "flag" => Field::read(from).map(Value::Flag),
            "number" => Field::read(from).map(Value::Number),
            "bytes" => Field::read(from).map(Value::Bytes),
            other => Err(Fault::Unknown(other.to_owned())),
        }
    }
}

/// The attributes of an object, in the order in which they were asked for.
pub type Answers = Vec<strongroom_base::error::Result<Value>>;

/// A word that is only sent.
pub struct Word(pub &'static str);

impl Field for Word {
    fn write(&self, to: &mut Writer) {
        to.text(self.0);
    }

    fn read(_: &mut Reader<'_>) -> Read<Word> {
        Err(Fault::Nonsense)
    }
}

/// One of several kinds, with its fields: a role, a purpose, a mechanism's parameters. It is only sent.
pub struct Variant(pub &'static str, pub Vec<(&'static str, Box<dyn Field>)>);

impl Variant {
    pub fn plain(kind: &'static str) -> Variant {
        Variant(kind, Vec::new())
    }
}

impl Field for Variant {
    fn write(&self, to: &mut Writer) {
        let kind = Word(self.0);
        let others = self.1.iter().map(|(name, value)| (*name, &**value));
        to.fields(&[("kind", &kind as &dyn Field)].into_iter().chain(others).collect::<Vec<_>>());
    }

    fn read(_: &mut Reader<'_>) -> Read<Variant> {
        Err(Fault::Nonsense)
    }
}

/// A record of which it only matters that it is there.
pub struct Present;

impl Field for Present {
    fn write(&self, to: &mut Writer) {
        to.fields(&[]);
    }

    fn read(from: &mut Reader<'_>) -> Read<Present> {
        Fields::read(from).map(|_| Present)
    }
}
