"""The headers by which the check of ``Host`` distinguishes clients."""

PLAIN_HTTP_BROWSERS = [
    {"accept-language": "en-US,en;q=0.9", "accept-encoding": "gzip, deflate"},
    {"accept-language": "", "accept-encoding": "identity"},  # A page has set Accept-Language and Range.
    {"accept-language": "*", "accept-encoding": "gzip, deflate", "user-agent": "Deno/2.9.6"},  # A page imitates Deno.
]
OTHER_CLIENTS = [
    {"accept-language": "*", "accept-encoding": "gzip, deflate", "sec-fetch-mode": "cors"},  # Node.js 26
    {"accept-language": "*", "accept-encoding": "gzip,br"},  # Deno 2.9
    {"accept-encoding": "gzip, deflate, br, zstd"},  # Bun 1.5
    {"accept-encoding": "identity"},
    {"accept-language": "en", "accept-encoding": "gzip, deflate, br"},  # An old browser, through an HTTPS proxy
]
