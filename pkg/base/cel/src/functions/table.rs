//! The names and signatures of all functions.
//!
//! A signature is written `parameter,parameter>result`, with a leading dot if the first parameter is the
//! receiver. `?T` is an optional, `A` and `B` are type variables, and a signature with `C` is repeated for
//! each ordered type.

use super::declaration::{Declaration, Function as F, Library as L};

const ORDER: &str =
    "C,C>bool int,uint>bool int,double>bool uint,int>bool uint,double>bool double,int>bool double,uint>bool";
const ARITHMETIC: &str = "int,int>int uint,uint>uint double,double>double";
const ADD: &str = "bytes,bytes>bytes double,double>double duration,duration>duration \
                   duration,timestamp>timestamp timestamp,duration>timestamp int,int>int \
                   list(A),list(A)>list(A) string,string>string uint,uint>uint";
const SUBTRACT: &str = "int,int>int uint,uint>uint double,double>double duration,duration>duration \
                        timestamp,duration>timestamp timestamp,timestamp>duration";
const SIZE: &str =
    "bytes>int .bytes>int list(A)>int .list(A)>int map(A,B)>int .map(A,B)>int string>int .string>int";
const DATE: &str = ".timestamp>int .timestamp,string>int";
const TIME: &str = ".timestamp>int .timestamp,string>int .duration>int";
const INDEX_OF: &str = ".list(A),A>int .string,string>int .string,string,int>int";

const fn declare(name: &'static str, library: L, function: F, signatures: &'static str) -> Declaration {
    Declaration {
        name,
        library,
        function,
        signatures,
    }
}

#[rustfmt::skip]
pub(super) static DECLARATIONS: &[Declaration] = &[
    declare("_?_:_", L::Operator, F::Conditional, "bool,A,A>A"),
    declare("!_", L::Operator, F::Not, "bool>bool"),
    declare("-_", L::Operator, F::Negate, "int>int double>double"),
    declare("@not_strictly_false", L::Operator, F::NotFalse, "bool>bool"),
    declare("_==_", L::Operator, F::Equal, "A,A>bool"),
    declare("_!=_", L::Operator, F::NotEqual, "A,A>bool"),
    declare("_<_", L::Operator, F::Less, ORDER),
    declare("_<=_", L::Operator, F::LessOrEqual, ORDER),
    declare("_>_", L::Operator, F::Greater, ORDER),
    declare("_>=_", L::Operator, F::GreaterOrEqual, ORDER),
    declare("_+_", L::Operator, F::Add, ADD),
    declare("_-_", L::Operator, F::Subtract, SUBTRACT),
    declare("_*_", L::Operator, F::Multiply, ARITHMETIC),
    declare("_/_", L::Operator, F::Divide, ARITHMETIC),
    declare("_%_", L::Operator, F::Remainder, "int,int>int uint,uint>uint"),
    declare("_[_]", L::Operator, F::Index, "list(A),int>A map(A,B),A>B ?list(A),int>?A ?map(A,B),A>?B"),
    declare(
        "_[?_]",
        L::Operator,
        F::OptionalIndex,
        "list(A),int>?A map(A,B),A>?B ?list(A),int>?A ?map(A,B),A>?B",
    ),
    declare("@in", L::Operator, F::In, "A,list(A)>bool A,map(A,B)>bool"),
    declare("size", L::Operator, F::Size, SIZE),
    declare("cel.@mapInsert", L::Operator, F::MapInsert, "map(A,B),A,B>map(A,B) map(A,B),map(A,B)>map(A,B)"),

    declare("bool", L::Conversion, F::ToBool, "bool>bool string>bool"),
    declare("bytes", L::Conversion, F::ToBytes, "bytes>bytes string>bytes"),
    declare("double", L::Conversion, F::ToDouble, "double>double int>double uint>double string>double"),
    declare(
        "int",
        L::Conversion,
        F::ToInt,
        "int>int uint>int double>int string>int duration>int timestamp>int",
    ),
    declare("uint", L::Conversion, F::ToUint, "uint>uint int>uint double>uint string>uint"),
    declare("string", L::Conversion, F::ToString, "C>string ip>string cidr>string"),
    declare("duration", L::Conversion, F::ToDuration, "duration>duration string>duration"),
    declare("timestamp", L::Conversion, F::ToTimestamp, "timestamp>timestamp string>timestamp int>timestamp"),
    declare("dyn", L::Conversion, F::ToDyn, "A>dyn"),
    declare("type", L::Conversion, F::TypeOf, "A>type(A)"),

    declare("getFullYear", L::Time, F::Year, DATE),
    declare("getMonth", L::Time, F::Month, DATE),
    declare("getDayOfYear", L::Time, F::DayOfYear, DATE),
    declare("getDayOfMonth", L::Time, F::DayOfMonth, DATE),
    declare("getDate", L::Time, F::Date, DATE),
    declare("getDayOfWeek", L::Time, F::DayOfWeek, DATE),
    declare("getHours", L::Time, F::Hours, TIME),
    declare("getMinutes", L::Time, F::Minutes, TIME),
    declare("getSeconds", L::Time, F::Seconds, TIME),
    declare("getMilliseconds", L::Time, F::Milliseconds, TIME),

    declare("optional.of", L::Optional, F::OptionalOf, "A>?A"),
    declare("optional.ofNonZeroValue", L::Optional, F::OptionalOfNonZero, "A>?A"),
    declare("optional.none", L::Optional, F::OptionalNone, ">?A"),
    declare("optional.unwrap", L::Optional, F::Unwrap, "list(?A)>list(A)"),
    declare("unwrapOpt", L::Optional, F::Unwrap, ".list(?A)>list(A)"),
    declare("value", L::Optional, F::OptionalValue, ".?A>A"),
    declare("hasValue", L::Optional, F::HasValue, ".?A>bool"),
    declare("or", L::Optional, F::Or, ".?A,?A>?A"),
    declare("orValue", L::Optional, F::OrValue, ".?A,A>A"),
    declare("first", L::Optional, F::First, ".list(A)>?A"),
    declare("last", L::Optional, F::Last, ".list(A)>?A"),

    declare("contains", L::String, F::Contains, ".string,string>bool"),
    declare("startsWith", L::String, F::StartsWith, ".string,string>bool"),
    declare("endsWith", L::String, F::EndsWith, ".string,string>bool"),
    declare("charAt", L::String, F::CharAt, ".string,int>string"),
    declare("indexOf", L::String, F::IndexOf, INDEX_OF),
    declare("lastIndexOf", L::String, F::LastIndexOf, INDEX_OF),
    declare("lowerAscii", L::String, F::LowerAscii, ".string>string"),
    declare("upperAscii", L::String, F::UpperAscii, ".string>string"),
    declare(
        "replace",
        L::String,
        F::Replace,
        ".string,string,string>string .string,string,string,int>string",
    ),
    declare("split", L::String, F::Split, ".string,string>list(string) .string,string,int>list(string)"),
    declare("substring", L::String, F::Substring, ".string,int>string .string,int,int>string"),
    declare("trim", L::String, F::Trim, ".string>string"),
    declare("join", L::String, F::Join, ".list(string)>string .list(string),string>string"),
    declare("format", L::String, F::Format, ".string,list(dyn)>string"),
    declare("strings.quote", L::String, F::Quote, "string>string"),
    declare("jsonpatch.escapeKey", L::String, F::EscapeKey, "string>string"),

    declare("matches", L::Regex, F::Matches, "string,string>bool .string,string>bool"),
    declare("find", L::Regex, F::Find, ".string,string>string"),
    declare("findAll", L::Regex, F::FindAll, ".string,string>list(string) .string,string,int>list(string)"),

    declare("isSorted", L::List, F::IsSorted, ".list(C)>bool"),
    declare(
        "sum",
        L::List,
        F::Sum,
        ".list(int)>int .list(uint)>uint .list(double)>double .list(duration)>duration",
    ),
    declare("min", L::List, F::Min, ".list(C)>C"),
    declare("max", L::List, F::Max, ".list(C)>C"),
    declare("slice", L::List, F::Slice, ".list(A),int,int>list(A)"),
    declare("flatten", L::List, F::Flatten, ".list(list(A))>list(A) .list(dyn),int>list(dyn)"),
    declare("sort", L::List, F::Sort, ".list(C)>list(C)"),
    declare("@sortByAssociatedKeys", L::List, F::SortByKeys, ".list(A),list(C)>list(A)"),
    declare("distinct", L::List, F::Distinct, ".list(A)>list(A)"),
    declare("reverse", L::List, F::Reverse, ".list(A)>list(A)"),
    declare("lists.range", L::List, F::Range, "int>list(int)"),
    declare("sets.contains", L::List, F::SetContains, "list(A),list(A)>bool"),
    declare("sets.equivalent", L::List, F::SetEquivalent, "list(A),list(A)>bool"),
    declare("sets.intersects", L::List, F::SetIntersects, "list(A),list(A)>bool"),

    declare("url", L::Url, F::ToUrl, "string>url"),
    declare("isURL", L::Url, F::IsUrl, "string>bool"),
    declare("getScheme", L::Url, F::Scheme, ".url>string"),
    declare("getHost", L::Url, F::Host, ".url>string"),
    declare("getHostname", L::Url, F::Hostname, ".url>string"),
    declare("getPort", L::Url, F::Port, ".url>string"),
    declare("getEscapedPath", L::Url, F::EscapedPath, ".url>string"),
    declare("getQuery", L::Url, F::Query, ".url>map(string,list(string))"),

    declare("quantity", L::QuantityOrSemver, F::ToQuantity, "string>quantity"),
    declare("isQuantity", L::QuantityOrSemver, F::IsQuantity, "string>bool"),
    declare("sign", L::QuantityOrSemver, F::Sign, "quantity>int"),
    declare("asApproximateFloat", L::QuantityOrSemver, F::AsFloat, ".quantity>double"),
    declare("asInteger", L::QuantityOrSemver, F::AsInteger, ".quantity>int"),
    declare("isInteger", L::QuantityOrSemver, F::IsInteger, ".quantity>bool"),
    declare("add", L::QuantityOrSemver, F::AddQuantity, ".quantity,quantity>quantity .quantity,int>quantity"),
    declare(
        "sub",
        L::QuantityOrSemver,
        F::SubtractQuantity,
        ".quantity,quantity>quantity .quantity,int>quantity",
    ),
    declare(
        "isGreaterThan",
        L::QuantityOrSemver,
        F::IsGreaterThan,
        ".quantity,quantity>bool .semver,semver>bool",
    ),
    declare("isLessThan", L::QuantityOrSemver, F::IsLessThan, ".quantity,quantity>bool .semver,semver>bool"),
    declare("compareTo", L::QuantityOrSemver, F::CompareTo, ".quantity,quantity>int .semver,semver>int"),
    declare("semver", L::QuantityOrSemver, F::ToSemver, "string>semver string,bool>semver"),
    declare("isSemver", L::QuantityOrSemver, F::IsSemver, "string>bool string,bool>bool"),
    declare("major", L::QuantityOrSemver, F::Major, ".semver>int"),
    declare("minor", L::QuantityOrSemver, F::Minor, ".semver>int"),
    declare("patch", L::QuantityOrSemver, F::Patch, ".semver>int"),

    declare("ip", L::Network, F::ToIp, "string>ip .cidr>ip"),
    declare("isIP", L::Network, F::IsIp, "string>bool"),
    declare("ip.isCanonical", L::Network, F::IsCanonical, "string>bool"),
    declare("family", L::Network, F::IpFamily, ".ip>int"),
    declare("isUnspecified", L::Network, F::IsUnspecified, ".ip>bool"),
    declare("isLoopback", L::Network, F::IsLoopback, ".ip>bool"),
    declare("isLinkLocalMulticast", L::Network, F::IsLinkLocalMulticast, ".ip>bool"),
    declare("isLinkLocalUnicast", L::Network, F::IsLinkLocalUnicast, ".ip>bool"),
    declare("isGlobalUnicast", L::Network, F::IsGlobalUnicast, ".ip>bool"),
    declare("cidr", L::Network, F::ToCidr, "string>cidr"),
    declare("isCIDR", L::Network, F::IsCidr, "string>bool"),
    declare("containsIP", L::Network, F::ContainsIp, ".cidr,string>bool .cidr,ip>bool"),
    declare("containsCIDR", L::Network, F::ContainsCidr, ".cidr,string>bool .cidr,cidr>bool"),
    declare("prefixLength", L::Network, F::PrefixLength, ".cidr>int"),
    declare("masked", L::Network, F::Masked, ".cidr>cidr"),

    declare("format.named", L::Format, F::NamedFormat, "string>?format"),
    declare("validate", L::Format, F::Validate, ".format,string>?list(string)"),
    declare("format.dns1123Label", L::Format, F::FixedFormat, ">format"),
    declare("format.dns1123Subdomain", L::Format, F::FixedFormat, ">format"),
    declare("format.dns1035Label", L::Format, F::FixedFormat, ">format"),
    declare("format.qualifiedName", L::Format, F::FixedFormat, ">format"),
    declare("format.dns1123LabelPrefix", L::Format, F::FixedFormat, ">format"),
    declare("format.dns1123SubdomainPrefix", L::Format, F::FixedFormat, ">format"),
    declare("format.dns1035LabelPrefix", L::Format, F::FixedFormat, ">format"),
    declare("format.labelValue", L::Format, F::FixedFormat, ">format"),
    declare("format.uri", L::Format, F::FixedFormat, ">format"),
    declare("format.uuid", L::Format, F::FixedFormat, ">format"),
    declare("format.byte", L::Format, F::FixedFormat, ">format"),
    declare("format.date", L::Format, F::FixedFormat, ">format"),
    declare("format.datetime", L::Format, F::FixedFormat, ">format"),

    declare("path", L::Authorization, F::Path, ".authorizer,string>path"),
    declare("group", L::Authorization, F::Group, ".authorizer,string>group"),
    declare("serviceAccount", L::Authorization, F::ServiceAccount, ".authorizer,string,string>authorizer"),
    declare("resource", L::Authorization, F::Resource, ".group,string>resource"),
    declare("subresource", L::Authorization, F::Subresource, ".resource,string>resource"),
    declare("namespace", L::Authorization, F::Namespace, ".resource,string>resource"),
    declare("name", L::Authorization, F::Name, ".resource,string>resource"),
    declare("fieldSelector", L::Authorization, F::FieldSelector, ".resource,string>resource"),
    declare("labelSelector", L::Authorization, F::LabelSelector, ".resource,string>resource"),
    declare("check", L::Authorization, F::Check, ".path,string>decision .resource,string>decision"),
    declare("allowed", L::Authorization, F::Allowed, ".decision>bool"),
    declare("reason", L::Authorization, F::Reason, ".decision>string"),
    declare("errored", L::Authorization, F::Errored, ".decision>bool"),
    declare("error", L::Authorization, F::Error, ".decision>string"),
];
