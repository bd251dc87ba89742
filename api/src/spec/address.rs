//! Collects the *addresses* in a spec: the URIs, paths and other things that it refers to outside
//! its own record.
//!
//! A field declares what it holds with `#[serde(serialize_with = "api::spec::address::written")]`
//! or another function from this module. That tags the value with a serde newtype, which leaves the
//! JSON unchanged. [`collect_addresses`] finds the tagged values at any depth.
//! `coordinator/core/tests/decisions/addresses.rs` catches fields that lack a tag.

use serde::ser::{self, Serialize, Serializer};
use serde_json::Error;

use crate::protocol::command::ApplyRequest;
use crate::provenance::Origin;

/// Something that a spec refers to, and what the cluster does with it.
#[derive(Clone, Debug, PartialEq)]
pub enum SpecAddress {
    /// Objects or files that are read.
    Read(String),
    /// Objects or files that are written.
    Written(String),
    /// A path that is appended to another address.
    Subfolder(String),
    /// The folder on this host that contains the buckets.
    Buckets(String),
    /// The key of a model's folder in the store.
    Model(String),
    /// The digest of a source folder.
    Source(String),
    /// The list of packages of an earlier run.
    Packages {
        /// The id of that run.
        run: String,
        /// The digest of the list.
        digest: String,
    },
    /// A feature group, as `GROUP` or `GROUP=FIELD`.
    FeatureGroup(String),
    /// A topic of asynchronous endpoints.
    Topic(String),
    /// A request to create a record later. Its spec is untyped JSON, so only the code for that
    /// record type can find the addresses in it.
    Record(ApplyRequest),
    /// An untagged string that may be a URI, such as a hyperparameter or part of a SageMaker API
    /// request.
    Text(String),
}

// Defines a tag constant and a `serialize_with` function for each type of address.
macro_rules! types {
    ($($function:ident $name:ident $text:literal)*) => {$(
        const $name: &str = concat!("address::", stringify!($function));

        #[doc = $text]
        ///
        /// # Errors
        /// Returns the serializer's errors.
        pub fn $function<T: Serialize, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
            to.serialize_newtype_struct($name, value)
        }
    )*};
}

types! {
    read READ "Tags the strings in a field as objects or files that are read."
    written WRITTEN "Tags the strings in a field as objects or files that are written."
    subfolder SUBFOLDER "Tags the strings in a field as paths that are appended to another URI."
    model MODEL "Tags a field as the store key of a model's folder."
    feature_group FEATURE_GROUP "Tags the strings in a field as feature groups."
    topic TOPIC "Tags the strings in a field as topics of asynchronous endpoints."
    record RECORD "Tags a field as a record that is created later."
    origin ORIGIN "Tags a field as a run's origin, which may refer to an earlier run's package list."
    for_program FOR_PROGRAM "Tags a field that only a user's program reads, with its own permissions."
}

const BUCKETS: &str = "address::buckets";
const SOURCE: &str = "address::source";
/// The address fields in the `api/job` crate, as `(struct name, field name, tag)`. That crate
/// cannot depend on this one, so it cannot tag the fields itself. Update this list when you rename
/// one of those structs.
const JOB_CRATE_FIELDS: [(&str, &str, &str); 5] = [
    ("Channel", "uri", READ),
    ("OutputSpec", "uri", WRITTEN),
    ("OutputSpec", "folder", SUBFOLDER),
    ("ObjectSelection", "buckets", BUCKETS),
    ("SourceId", "digest", SOURCE),
];

/// Returns all addresses in a value, in field order.
///
/// # Errors
/// Fails only if the value cannot be serialized as JSON either.
pub fn collect_addresses(value: &impl Serialize) -> Result<Vec<SpecAddress>, Error> {
    let mut collector = AddressCollector::default();
    value.serialize(&mut collector)?;
    Ok(collector.addresses)
}

#[derive(Default)]
struct AddressCollector {
    addresses: Vec<SpecAddress>,
    /// The tag of the field being serialized. Empty if the field has none.
    current_tag: &'static str,
}

impl AddressCollector {
    fn collect_tagged<T: Serialize + ?Sized>(
        &mut self,
        tag: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        match tag {
            FOR_PROGRAM => Ok(()),
            RECORD | ORIGIN => self.collect_from_json(tag, &serde_json::to_vec(value)?),
            _ => {
                let outer_tag = std::mem::replace(&mut self.current_tag, tag);
                let result = value.serialize(&mut *self);
                self.current_tag = outer_tag;
                result
            }
        }
    }

    fn collect_from_json(&mut self, tag: &str, json: &[u8]) -> Result<(), Error> {
        if tag == RECORD {
            self.addresses.push(SpecAddress::Record(serde_json::from_slice(json)?));
        } else if let Some(original) = serde_json::from_slice::<Origin>(json)?.repeats
            && let Some(digest) = original.packages
        {
            self.addresses.push(SpecAddress::Packages { run: original.run, digest });
        }
        Ok(())
    }
}

/// Defines no-op methods for values that contain no strings.
macro_rules! skip {
    ($($method:ident($($argument:ty),*))*) => {$(
        fn $method(self, $(_: $argument),*) -> Result<(), Error> {
            Ok(())
        }
    )*};
}

/// Defines the methods that begin a compound value.
macro_rules! enter {
    ($($method:ident($($argument:ty),*))*) => {$(
        fn $method(self, $(_: $argument),*) -> Result<Self, Error> {
            Ok(self)
        }
    )*};
}

impl<'a> Serializer for &'a mut AddressCollector {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = StructFieldCollector<'a>;
    type SerializeStructVariant = Self;

    skip! {
        serialize_bool(bool) serialize_char(char) serialize_f32(f32) serialize_f64(f64) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_none() serialize_unit() serialize_unit_struct(&'static str)
        serialize_unit_variant(&'static str, u32, &'static str)
    }

    enter! {
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(&'static str, usize)
        serialize_tuple_variant(&'static str, u32, &'static str, usize)
        serialize_struct_variant(&'static str, u32, &'static str, usize)
    }

    fn serialize_str(self, text: &str) -> Result<(), Error> {
        let make_address = match self.current_tag {
            READ => SpecAddress::Read,
            WRITTEN => SpecAddress::Written,
            SUBFOLDER => SpecAddress::Subfolder,
            BUCKETS => SpecAddress::Buckets,
            MODEL => SpecAddress::Model,
            SOURCE => SpecAddress::Source,
            FEATURE_GROUP => SpecAddress::FeatureGroup,
            TOPIC => SpecAddress::Topic,
            // An untagged string may be a URI if it has a colon. Strings with quotes count too,
            // because a quoted string can hide its colon behind an escape.
            _ if text.contains([':', '"']) => SpecAddress::Text,
            _ => return Ok(()),
        };

        self.addresses.push(make_address(text.to_owned()));
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        if name.starts_with("address::") {
            self.collect_tagged(name, value)
        } else {
            value.serialize(self)
        }
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_struct(
        self,
        name: &'static str,
        _: usize,
    ) -> Result<StructFieldCollector<'a>, Error> {
        Ok(StructFieldCollector { collector: self, struct_name: name })
    }
}

/// Implements the traits that serialize the elements of a compound value.
macro_rules! parts {
    ($($name:ident $method:ident($($key:ty)?))*) => {$(
        impl ser::$name for &mut AddressCollector {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $(_: $key,)? value: &T) -> Result<(), Error> {
                value.serialize(&mut **self)
            }

            skip!(end());
        }
    )*};
}

parts! {
    SerializeSeq serialize_element()
    SerializeTuple serialize_element()
    SerializeTupleStruct serialize_field()
    SerializeTupleVariant serialize_field()
    SerializeStructVariant serialize_field(&'static str)
}

impl ser::SerializeMap for &mut AddressCollector {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, _: &T) -> Result<(), Error> {
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(&mut **self)
    }

    skip!(end());
}

/// Collects the addresses in the fields of one struct.
struct StructFieldCollector<'a> {
    collector: &'a mut AddressCollector,
    struct_name: &'static str,
}

impl ser::SerializeStruct for StructFieldCollector<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        key: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        match JOB_CRATE_FIELDS
            .iter()
            .find(|(name, field, _)| (*name, *field) == (self.struct_name, key))
        {
            Some(&(.., tag)) => self.collector.collect_tagged(tag, value),
            None => value.serialize(&mut *self.collector),
        }
    }

    skip!(end());
}
