"""Prints the users that are admitted with a client certificate, first by a login and then by COM_CHANGE_USER.

Usage: certificate_logins.py PORT CERTIFICATE_DIRECTORY USER...

An empty directory name stands for TLS without a certificate.
"""

import sys

import MySQLdb

port, directory, *users = sys.argv[1:]
tls = {"cert": f"{directory}/tls.crt", "key": f"{directory}/tls.key"} if directory else {"cipher": "DEFAULT"}


def connect(user):
    return MySQLdb.connect(host="127.0.0.1", port=int(port), user=user, ssl=tls)


def change_user(user):
    connection = connect("root")
    cursor = connection.cursor()
    cursor.execute("SHOW STATUS LIKE 'Ssl_cipher'")
    assert cursor.fetchone()[1], "the connection does not use TLS"
    connection.change_user(user)


def is_admitted(log_in, user):
    try:
        log_in(user)
    except MySQLdb.OperationalError as error:
        assert error.args[0] == 1045, error
        return False
    return True


print(*([user for user in users if is_admitted(log_in, user)] for log_in in (connect, change_user)))
