"""Builds the servlet filter that closes Spark's web pages to everyone who lacks the command's secret.

Spark 3 has no such filter, and cannot switch off the pages of its master and workers. The filter is compiled with
Janino, which Spark includes, so a host needs no JDK.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

from ..node import SECRET_VARIABLE, EngineError
from .installation import Installation

CLASS_NAME = "CohortSecretFilter"
SOURCE = """
import {package}.servlet.*;
import {package}.servlet.http.*;

public class {name} implements Filter {{
    public void init(FilterConfig config) {{}}

    public void destroy() {{}}

    public void doFilter(ServletRequest request, ServletResponse response, FilterChain chain)
            throws java.io.IOException, ServletException {{
        String expected = "Bearer " + System.getenv("{variable}");
        String actual = "" + ((HttpServletRequest) request).getHeader("Authorization");

        if (java.security.MessageDigest.isEqual(expected.getBytes(), actual.getBytes())) {{
            chain.doFilter(request, response);
        }} else {{
            ((HttpServletResponse) response).sendError(403);
        }}
    }}
}}
"""


def compile_filter(installation: Installation, folder: Path) -> None:
    """Writes the class to `folder`."""
    package = "javax" if installation.major_version < 4 else "jakarta"
    source = folder / f"{CLASS_NAME}.java"
    source.write_text(SOURCE.format(package=package, name=CLASS_NAME, variable=SECRET_VARIABLE))

    patterns = ("janino-*.jar", "commons-compiler-*.jar", "*.servlet-api-*.jar")
    jars = ":".join(str(jar) for it in patterns for jar in installation.home.glob(f"jars/{it}"))
    argv = [str(installation.java), "-Xshare:auto", "-XX:TieredStopAtLevel=1", "-cp", jars]
    argv += ["org.codehaus.commons.compiler.samples.CompilerDemo", "-classpath", jars]
    argv += ["-d", str(folder), str(source)]

    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    if not (folder / f"{CLASS_NAME}.class").exists():
        reason = " ".join((result.stderr or result.stdout).split())[:300]
        raise EngineError(f"cannot run {installation.java}: {reason}")
