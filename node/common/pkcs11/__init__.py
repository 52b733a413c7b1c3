"""Calls a PKCS #11 module. Seals, devices and the `pkcs11` token share this code.

module.py        ctypes bindings for the module's functions; `cluster/wire/pkcs11.py` has the standard's constants
structures.py    the C structures, templates and mechanisms that those functions take
attributes.py    the attributes of an AES key that never leaves its token
user_session.py  login with a PIN file, key lookup and AES-CBC
child.py         the main function of a child process that loads a module
softhsm.py       locates and configures SoftHSM2; `token_files.py` protects its files
"""
