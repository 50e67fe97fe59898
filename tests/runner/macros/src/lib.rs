//! The attribute `#[test]` of the crate `runner`.

use proc_macro::TokenStream;

/// Declares a test, which may be `async`. The arguments are variants of `runner::Need`.
#[proc_macro_attribute]
pub fn test(needs: TokenStream, mut function: TokenStream) -> TokenStream {
    let tokens: Vec<_> = function.clone().into_iter().map(|token| token.to_string()).collect();
    let at = tokens.iter().position(|token| token == "fn").expect("#[test] belongs on a function");
    let name = &tokens[at + 1];
    let is_async = tokens[..at].iter().any(|token| token == "async");
    let run = if is_async { format!("|| ::runner::block_on({name}())") } else { name.clone() };
    let registration = format!(
        r#"::runner::submit!(::runner::Test {{
            path: concat!(module_path!(), "::{name}"),
            needs: {{ #[allow(unused_imports)] use ::runner::Need::*; &[{needs}] }},
            run: {run},
        }});"#
    );
    function.extend(registration.parse::<TokenStream>().expect("the registration is valid Rust"));
    function
}
