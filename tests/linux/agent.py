"""Runs in the guest, and gives each TCP connection of the harness a process of its own.

A request is a line with a JSON string: Python statements, which see the names of programs.py. The response is
a line with {"value": ...}, the value of a final expression, or with {"error": "..."}.
"""
import ast
import errno
import json
import os
import socket

import programs

PORT = 7000


def evaluate(source, names):
    statements = ast.parse(source)
    last = statements.body.pop() if isinstance(statements.body[-1], ast.Expr) else None
    exec(compile(statements, "request", "exec"), names)
    return eval(compile(ast.Expression(last.value), "request", "eval"), names) if last else None


def describe(error):
    if isinstance(error, OSError) and error.errno in errno.errorcode:
        return errno.errorcode[error.errno]
    return getattr(error, "sqlite_errorname", None) or f"{type(error).__name__}: {error}"


def serve(connection):
    names = dict(vars(programs))
    for line in connection.makefile():
        try:
            response = {"value": evaluate(json.loads(line), names)}
        except Exception as error:
            response = {"error": describe(error)}
        connection.sendall(json.dumps(response, default=repr).encode() + b"\n")


listener = socket.create_server(("", PORT))
while True:
    with listener.accept()[0] as accepted:
        if os.fork() == 0:
            serve(accepted)
            os._exit(0)
