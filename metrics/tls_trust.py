"""Verifies certificates alike on all supported versions of Python."""

import ssl


def accept_old_authorities(context: ssl.SSLContext) -> ssl.SSLContext:
    """Let a client's context accept authorities without key identifiers, which Python refuses by default.

    Many companies have such authorities. Chain, dates, purpose and host name are verified as before.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
