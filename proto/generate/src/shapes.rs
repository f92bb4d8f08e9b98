//! Generates the reflection tables of `cored_proto::shape`, which list each message's fields. The
//! health service is skipped: nothing needs its tables, and it has a map field.

use std::collections::BTreeMap;

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// All types by full name, with a leading dot as in field type names.
#[derive(Default)]
struct Types<'a> {
    messages: BTreeMap<String, &'a DescriptorProto>,
    enums: BTreeMap<String, &'a EnumDescriptorProto>,
}

/// Generates a static for each enum and message, and `SHAPES` sorted by name.
pub fn tables(descriptors: &FileDescriptorSet) -> String {
    let mut types = Types::default();
    for file in &descriptors.file {
        if file.package().starts_with("grpc.") {
            continue;
        }
        let scope = format!(".{}", file.package());
        for message in &file.message_type {
            types.collect(&scope, message);
        }
        for entry in &file.enum_type {
            types.enums.insert(format!("{scope}.{}", entry.name()), entry);
        }
    }

    let enums = types.enums.iter().map(|(name, entry)| enum_table(name, entry));
    let messages = types.messages.iter().map(|(name, message)| message_table(name, message));
    let code: String = enums.chain(messages).collect();
    let shapes: String = types.messages.keys().map(|name| format!("&{},\n", ident(name))).collect();
    format!("{code}pub(super) static SHAPES: &[&Shape] = &[{shapes}];\n")
}

impl<'a> Types<'a> {
    fn collect(&mut self, scope: &str, message: &'a DescriptorProto) {
        let name = format!("{scope}.{}", message.name());
        for entry in &message.enum_type {
            self.enums.insert(format!("{name}.{}", entry.name()), entry);
        }
        for nested in &message.nested_type {
            self.collect(&name, nested);
        }
        self.messages.insert(name, message);
    }
}

fn enum_table(name: &str, entry: &EnumDescriptorProto) -> String {
    let values: Vec<_> = entry.value.iter().map(|value| (value.name(), value.number())).collect();
    format!("static {}: Names = Names {{ values: &{values:?} }};\n", ident(name))
}

fn message_table(name: &str, message: &DescriptorProto) -> String {
    let ident = ident(name);
    let name = &name[1..];
    let oneofs: Vec<_> =
        message.oneof_decl.iter().map(|it| format!("{name}.{}", it.name())).collect();
    let fields: String = message.field.iter().map(field_row).collect();
    format!(
        "static {ident}: Shape = Shape {{ name: {name:?}, oneofs: &{oneofs:?}, fields: &[\n{fields}] }};\n"
    )
}

fn field_row(field: &FieldDescriptorProto) -> String {
    format!(
        "Field {{ name: {:?}, json_name: {:?}, number: {}, repeated: {}, oneof: {:?}, kind: {} }},\n",
        field.name(),
        field.json_name(),
        field.number(),
        field.label() == Label::Repeated,
        field.oneof_index,
        kind(field),
    )
}

fn kind(field: &FieldDescriptorProto) -> String {
    match field.r#type() {
        Type::Bool => "Kind::Bool".into(),
        Type::Int64 => "Kind::Int64".into(),
        Type::Uint64 => "Kind::Uint64".into(),
        Type::Uint32 => "Kind::Uint32".into(),
        Type::String => "Kind::String".into(),
        Type::Bytes => "Kind::Bytes".into(),
        Type::Enum => format!("Kind::Enum(&{})", ident(field.type_name())),
        Type::Message => format!("Kind::Message(&{})", ident(field.type_name())),
        other => panic!("{}: the API has no field of type {other:?} so far", field.name()),
    }
}

/// The name of the static for a type such as `.etcdserverpb.PutRequest`.
fn ident(name: &str) -> String {
    name[1..].replace('.', "__").to_uppercase()
}
