//! Reflection tables that describe each message's fields, for generic code such as JSON conversion.

/// A message type. Fields are in declaration order, which is also field number order.
pub struct Shape {
    /// Full name, such as `etcdserverpb.PutRequest`.
    pub name: &'static str,
    /// The fields, at most [`FIELDS_MAX`].
    pub fields: &'static [Field],
    /// Full names of the oneofs, such as `etcdserverpb.Compare.target_union`.
    pub oneofs: &'static [&'static str],
}

/// The maximum number of fields in a message, so that a set of fields fits into an integer.
pub const FIELDS_MAX: usize = 32;

#[derive(Debug)]
pub struct Field {
    /// As declared, such as `range_end`.
    pub name: &'static str,
    /// In lower camel case, such as `rangeEnd`.
    pub json_name: &'static str,
    pub number: u32,
    pub repeated: bool,
    /// Index of the field's oneof in [`Shape::oneofs`]. Oneof fields have explicit presence; other
    /// scalar fields are absent when zero.
    pub oneof: Option<u32>,
    pub kind: Kind,
}

/// The protobuf field types that the API uses.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Bool,
    Int64,
    Uint64,
    Uint32,
    String,
    Bytes,
    Enum(&'static Names),
    Message(&'static Shape),
}

impl Kind {
    /// The name of the type in a `.proto` file; `enum` or `message` for the last two.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Bool => "bool",
            Kind::Int64 => "int64",
            Kind::Uint64 => "uint64",
            Kind::Uint32 => "uint32",
            Kind::String => "string",
            Kind::Bytes => "bytes",
            Kind::Enum(_) => "enum",
            Kind::Message(_) => "message",
        }
    }
}

/// The values of an enum.
#[derive(Debug)]
pub struct Names {
    /// Name and number, in declaration order.
    pub values: &'static [(&'static str, i32)],
}

/// Looks up a message by its full name. Returns `None` for health service messages.
pub fn find(name: &str) -> Option<&'static Shape> {
    let at = tables::SHAPES.binary_search_by_key(&name, |shape| shape.name).ok()?;
    Some(tables::SHAPES[at])
}

// Prints only the name, since messages can contain each other.
impl std::fmt::Debug for Shape {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Shape({})", self.name)
    }
}

mod tables {
    use super::{Field, Kind, Names, Shape};

    include!("generated/shapes.rs");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_message_of_every_method_has_a_shape() {
        for method in crate::Method::ALL {
            let expected = !method.service().starts_with("grpc.");
            assert_eq!(find(method.input()).is_some(), expected, "{}", method.input());
            assert_eq!(find(method.output()).is_some(), expected, "{}", method.output());
        }
        assert!(find("etcdserverpb.Nothing").is_none());
    }

    #[test]
    fn fields_are_bounded_and_sorted_by_number() {
        for shape in tables::SHAPES {
            assert!(shape.fields.len() <= FIELDS_MAX, "{}", shape.name);
            assert!(shape.fields.is_sorted_by_key(|field| field.number), "{}", shape.name);
        }
    }

    #[test]
    fn a_field_has_its_names_and_its_oneof() {
        let compare = find("etcdserverpb.Compare").expect("in the API");
        let field = &compare.fields[4];
        assert_eq!(
            (field.name, field.json_name, field.number),
            ("create_revision", "createRevision", 5)
        );
        let oneof = field.oneof.expect("an operand") as usize;
        assert_eq!(compare.oneofs[oneof], "etcdserverpb.Compare.target_union");
        assert!(compare.fields[0].oneof.is_none());
    }
}
