//! Avro's rules for reading data with another schema than the one that wrote it.
//!
//! `apache_avro` compares references to named types only by their names, ignores the aliases of types when it compares,
//! and those of fields when it reads. So this module walks through the two schemas, and asks it only about simple types.

use std::iter::once;

use apache_avro::Schema;
use apache_avro::schema::{Name, RecordField, RecordSchema, ResolvedSchema, SchemaKind};
use apache_avro::schema_compatibility::{Compatibility, SchemaCompatibility};
use apache_avro::types::Value;

/// Why the reader cannot read everything that the writer can write.
type Checked = Result<(), String>;

/// The schema that wrote some data, and the one that reads it.
pub(crate) struct Resolver<'s> {
    writer: Types<'s>,
    reader: Types<'s>,
}

/// A schema and the named types in it.
struct Types<'s> {
    root: &'s Schema,
    named: ResolvedSchema<'s>,
}

impl<'s> Types<'s> {
    /// Returns the definition if `schema` is a reference.
    fn define(&self, schema: &'s Schema) -> &'s Schema {
        match schema {
            Schema::Ref { name } => self.named.get_names().get(name).copied().unwrap_or(schema),
            _ => schema,
        }
    }
}

impl<'s> Resolver<'s> {
    pub(crate) fn new(writer: &'s Schema, reader: &'s Schema) -> crate::Result<Resolver<'s>> {
        let types = |root| ResolvedSchema::new(root).map(|named| Types { root, named });
        Ok(Resolver { writer: types(writer)?, reader: types(reader)? })
    }

    /// Checks that the reader can read every value of the writer.
    pub(crate) fn check(&self) -> Checked {
        self.can_read(self.writer.root, self.reader.root, &mut Vec::new())
    }

    /// `assumed`: the pairs of records that fit, or that are being compared. A record can contain itself.
    fn can_read(
        &self,
        writer: &'s Schema,
        reader: &'s Schema,
        assumed: &mut Vec<(&'s Name, &'s Name)>,
    ) -> Checked {
        match (self.writer.define(writer), self.reader.define(reader)) {
            (Schema::Union(writer), _) => {
                for variant in writer.variants() {
                    self.can_read(variant, reader, assumed)?;
                }
                Ok(())
            }
            (writer, Schema::Union(reader)) => {
                let mut why = format!("the union has no branch for {}", describe(writer));
                for variant in reader.variants() {
                    let before = assumed.len();
                    let Err(cause) = self.can_read(writer, variant, assumed) else { return Ok(()) };
                    assumed.truncate(before);
                    if has_name_of(self.reader.define(variant), writer) {
                        why = cause;
                    }
                }
                Err(why)
            }
            (writer, reader)
                if writer.name().is_some() && reader.name().is_some() && !has_name_of(reader, writer) =>
            {
                Err(format!("{} has no alias {}", describe(reader), describe(writer)))
            }
            (Schema::Record(writer), Schema::Record(reader)) => {
                if assumed.contains(&(&writer.name, &reader.name)) {
                    return Ok(());
                }
                assumed.push((&writer.name, &reader.name));
                for field in &reader.fields {
                    let checked = match source_of(field, writer) {
                        Some(source) => self.can_read(&writer.fields[source].schema, &field.schema, assumed),
                        None if field.default.is_some() => Ok(()),
                        None => Err("the field is not in the data, and has no default".to_owned()),
                    };
                    checked.map_err(|why| format!("{}.{}: {why}", reader.name, field.name))?;
                }
                Ok(())
            }
            (Schema::Enum(writer), Schema::Enum(reader)) => {
                match writer.symbols.iter().find(|symbol| !reader.symbols.contains(symbol)) {
                    Some(symbol) if reader.default.is_none() => {
                        Err(format!("{} has neither the symbol {symbol} nor a default", reader.name))
                    }
                    _ => Ok(()),
                }
            }
            (Schema::Fixed(writer), Schema::Fixed(reader)) if writer.size == reader.size => Ok(()),
            (Schema::Array(writer), Schema::Array(reader)) => {
                self.can_read(&writer.items, &reader.items, assumed)
            }
            (Schema::Map(writer), Schema::Map(reader)) => {
                self.can_read(&writer.types, &reader.types, assumed)
            }
            (writer, reader) => match SchemaCompatibility::can_read(writer, reader) {
                Ok(Compatibility::Full) => Ok(()),
                _ => Err(format!("{} cannot be read as {}", describe(writer), describe(reader))),
            },
        }
    }

    /// Gives the fields of a value of the writer the names that they have for the reader.
    pub(crate) fn rename_fields(&self, value: &mut Value) {
        self.rename(value, self.writer.root, self.reader.root);
    }

    fn rename(&self, value: &mut Value, writer: &'s Schema, reader: &'s Schema) {
        match (value, self.writer.define(writer), self.reader.define(reader)) {
            (Value::Union(index, value), Schema::Union(writer), _) => {
                if let Some(variant) = writer.variants().get(*index as usize) {
                    self.rename(value, variant, reader);
                }
            }
            (value @ (Value::Record(_) | Value::Array(_) | Value::Map(_)), _, Schema::Union(reader)) => {
                let fits = |variant: &&'s Schema| self.can_read(writer, variant, &mut Vec::new()).is_ok();
                if let Some(variant) = reader.variants().iter().find(fits) {
                    self.rename(value, writer, variant);
                }
            }
            (Value::Record(values), Schema::Record(writer), Schema::Record(reader)) => {
                let renamed = |field: &'s RecordField| {
                    let source = source_of(field, writer)?;
                    let mut value = values.get(source)?.1.clone();
                    self.rename(&mut value, &writer.fields[source].schema, &field.schema);
                    Some((field.name.clone(), value))
                };
                *values = reader.fields.iter().filter_map(renamed).collect();
            }
            (Value::Array(items), Schema::Array(writer), Schema::Array(reader)) => {
                for item in items.iter_mut() {
                    self.rename(item, &writer.items, &reader.items);
                }
            }
            (Value::Map(items), Schema::Map(writer), Schema::Map(reader)) => {
                for item in items.values_mut() {
                    self.rename(item, &writer.types, &reader.types);
                }
            }
            _ => {}
        }
    }
}

/// Whether both types are named, and the reader's name or one of its aliases is the writer's. Namespaces do not count.
fn has_name_of(reader: &Schema, writer: &Schema) -> bool {
    let aliases = reader.aliases().into_iter().flatten().map(|alias| alias.name());
    let mut names = reader.name().map(Name::name).into_iter().chain(aliases);
    writer.name().is_some_and(|written| names.any(|name| name == written.name()))
}

/// Returns the index of the writer's field that the reader's field gets its value from.
fn source_of(field: &RecordField, writer: &RecordSchema) -> Option<usize> {
    let mut names = once(&field.name).chain(&field.aliases);
    names.find_map(|name| writer.fields.iter().position(|written| written.name == *name))
}

fn describe(schema: &Schema) -> String {
    schema.name().map_or_else(|| format!("{:?}", SchemaKind::from(schema)).to_lowercase(), Name::to_string)
}
