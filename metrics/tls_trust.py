"""Creates the TLS context with which every outgoing connection verifies its server."""

from ssl import VERIFY_X509_STRICT, SSLContext, create_default_context, get_default_verify_paths


def trust_context(*, cafile: str | None = None, cadata: str | None = None) -> SSLContext:
    """Return a client's context that trusts these authorities, or else those of `SSL_CERT_FILE` or of the system.

    Like curl, it accepts authorities without a key usage or key identifiers, as a plain `openssl req -x509` makes them.
    Python refuses these by default. Chain, dates, purpose and host name are verified.
    """
    context = create_default_context(cafile=cafile, cadata=cadata)
    context.verify_flags &= ~VERIFY_X509_STRICT
    return context


def trusted_file() -> str | None:
    """Return the file of the same authorities, for a library that takes no context; None if there is none."""
    return get_default_verify_paths().cafile
