//! Function declarations, which the checker, the cost estimator and the evaluator share.

#[derive(Debug)]
pub(crate) struct Declaration {
    pub(crate) name: &'static str,
    pub(crate) library: Library,
    pub(crate) function: Function,
    /// Separated by spaces, in the notation that `table` describes.
    pub(super) signatures: &'static str,
}

/// The part of `library` that implements a function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Library {
    Operator,
    Conversion,
    Time,
    Optional,
    String,
    Regex,
    List,
    Url,
    QuantityOrSemver,
    Network,
    Format,
    Authorization,
}

/// All functions, grouped by [`Library`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(crate) enum Function {
    Conditional, Not, Negate, NotFalse, Equal, NotEqual, Less, LessOrEqual, Greater, GreaterOrEqual, Add,
    Subtract, Multiply, Divide, Remainder, Index, OptionalIndex, In, Size, MapInsert,

    ToBool, ToBytes, ToDouble, ToInt, ToUint, ToString, ToDuration, ToTimestamp, ToDyn, TypeOf,

    Year, Month, DayOfYear, DayOfMonth, Date, DayOfWeek, Hours, Minutes, Seconds, Milliseconds,

    OptionalOf, OptionalOfNonZero, OptionalNone, Unwrap, OptionalValue, HasValue, Or, OrValue, First, Last,

    Contains, StartsWith, EndsWith, CharAt, IndexOf, LastIndexOf, LowerAscii, UpperAscii, Replace, Split,
    Substring, Trim, Join, Format, Quote, EscapeKey,

    Matches, Find, FindAll,

    IsSorted, Sum, Min, Max, Slice, Flatten, Sort, SortByKeys, Distinct, Reverse, Range, SetContains,
    SetEquivalent, SetIntersects,

    ToUrl, IsUrl, Scheme, Host, Hostname, Port, EscapedPath, Query,

    ToQuantity, IsQuantity, Sign, AsFloat, AsInteger, IsInteger, AddQuantity, SubtractQuantity,
    IsGreaterThan, IsLessThan, CompareTo, ToSemver, IsSemver, Major, Minor, Patch,

    ToIp, IsIp, IsCanonical, IpFamily, IsUnspecified, IsLoopback, IsLinkLocalMulticast, IsLinkLocalUnicast,
    IsGlobalUnicast, ToCidr, IsCidr, ContainsIp, ContainsCidr, PrefixLength, Masked,

    NamedFormat, Validate, FixedFormat,

    Path, Group, ServiceAccount, Resource, Subresource, Namespace, Name, FieldSelector, LabelSelector,
    Check, Allowed, Reason, Errored, Error,
}
