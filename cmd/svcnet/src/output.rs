//! Replaces the print macros of the standard library in this crate, so that no command passes on control
//! characters from the cluster's objects. Commands that need a writer use `svcnet_text::terminal`.

macro_rules! print {
    ($($argument:tt)+) => {
        std::print!("{}", svcnet_text::terminal::printable_lines(&format!($($argument)+)))
    };
}

macro_rules! println {
    () => {
        std::println!()
    };
    ($($argument:tt)+) => {
        std::println!("{}", svcnet_text::terminal::printable_lines(&format!($($argument)+)))
    };
}

macro_rules! eprintln {
    ($($argument:tt)+) => {
        std::eprintln!("{}", svcnet_text::terminal::printable_lines(&format!($($argument)+)))
    };
}
